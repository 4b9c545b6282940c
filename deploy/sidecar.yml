# Makes Arustio available to other containers as a directory. One container mounts it in a directory
# shared with the host, and an unprivileged container reads it. After the quick start:
#   docker-compose -f docker-compose.yml -f sidecar.yml up -d
#   docker-compose -f docker-compose.yml -f sidecar.yml exec reader ls -l /mnt/data
# The directory must be on a shared mount, which is the default under systemd. Otherwise, run once:
#   mkdir -p /mnt/arustio && mount --bind --make-rshared /mnt/arustio /mnt/arustio
services:
  mount:
    image: arustio/arustio:local
    entrypoint: ["arustio"]
    # Mount on a subdirectory of the shared volume, so that readers see the new mount after a
    # restart.
    command: ["fuse", "mount", "--foreground", "-o", "allow_other,X-mount.mkdir,unmount_on_stop", "/mnt/data", "/data"]
    # The quick start server advertises 127.0.0.1. To use another server, set ARUSTIO_SERVER and
    # ARUSTIO_TOKEN_FILE, and remove the arustio-run volume.
    network_mode: service:arustio
    user: "0:0"
    devices: ["/dev/fuse"]
    cap_add: [SYS_ADMIN]
    # Docker's default AppArmor profile forbids all mounts.
    security_opt: ["apparmor:unconfined"]
    environment:
      XDG_CACHE_HOME: /var/cache
    volumes:
      - ${ARUSTIO_SHARED:-/mnt/arustio}:/mnt:rshared
      # The server's local token, which makes this container an administrator. The reader does not
      # get it, and can access only the mounted directory.
      - arustio-run:/run/arustio:ro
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
