# The namespace as a directory for other containers: one container mounts it in a folder that it shares
# with the machine, and another one, without any right, reads it there. After the quick start:
#   docker-compose -f docker-compose.yml -f sidecar.yml up -d
#   docker-compose -f docker-compose.yml -f sidecar.yml exec reader ls -l /mnt/data
# The folder has to lie on a shared mount, as everything does under systemd. Elsewhere, once:
#   mkdir -p /mnt/arustio && mount --bind --make-rshared /mnt/arustio /mnt/arustio
services:
  mount:
    image: arustio/arustio:local
    entrypoint: ["arustio"]
    # A folder below the shared one: readers then see the next mount, too, when this one is restarted.
    command: ["fuse", "mount", "--foreground", "-o", "allow_other,X-mount.mkdir", "/mnt/data", "/data"]
    # The server of the quick start advertises 127.0.0.1. Any other is named by ARUSTIO_SERVER.
    network_mode: service:arustio
    user: "0:0"
    devices: ["/dev/fuse"]
    cap_add: [SYS_ADMIN]
    # Docker's usual profile forbids every mount.
    security_opt: ["apparmor:unconfined"]
    environment:
      XDG_CACHE_HOME: /var/cache
    volumes:
      - ${ARUSTIO_SHARED:-/mnt/arustio}:/mnt:rshared
      # Holds the read cache and staging files. Files that could not be published stay for a week.
      - mount-cache:/var/cache
    healthcheck:
      test: ["CMD", "arustio", "fuse", "status", "/mnt/data"]
      interval: 2s
    stop_grace_period: 60s
    restart: unless-stopped

  reader:
    image: debian:bookworm-slim
    command: ["sleep", "infinity"]
    stop_signal: SIGKILL
    user: "65534:65534"
    cap_drop: [ALL]
    network_mode: none
    volumes:
      - ${ARUSTIO_SHARED:-/mnt/arustio}:/mnt:rslave
    depends_on:
      mount:
        condition: service_healthy

volumes:
  mount-cache:
