# Quick start: MinIO and one Arustio server, reachable only from this machine. In this directory:
#   docker-compose up -d
#   sleep 10
#   ./local/mount.sh
# The server generates its keys at its first start. Clients outside its container need TLS and a
# token; mount.sh creates one, and logs in the `arustio` CLI of this machine.
# All published ports are bound to 127.0.0.1. The user and password below are MinIO's well-known
# defaults; set MINIO_ROOT_USER and MINIO_ROOT_PASSWORD if other people can reach the store. Data is
# stored in named volumes: `down` keeps them, and `down --volumes` deletes them.
services:
  minio:
    image: minio/minio:RELEASE.2025-09-07T16-13-09Z
    # MinIO treats each subdirectory of /data as a bucket, so this creates the bucket up front.
    entrypoint: ["/bin/sh", "-c"]
    command: ["mkdir -p /data/arustio && exec minio server /data --address :9000 --console-address :9001"]
    environment:
      MINIO_ROOT_USER: ${MINIO_ROOT_USER:-minioadmin}
      MINIO_ROOT_PASSWORD: ${MINIO_ROOT_PASSWORD:-minioadmin}
    ports:
      - "127.0.0.1:9000:9000"
      - "127.0.0.1:9001:9001"
    volumes:
      - minio-data:/data
    restart: unless-stopped

  arustio:
    # `cargo xtask containers --image` builds this image from binaries compiled on the host. If the
    # image is missing, `up` compiles it in a container, which is slow the first time.
    image: arustio/arustio:local
    build:
      context: ..
      dockerfile: deploy/Dockerfile.source
    # --advertise: the address that clients connect to. The container's name does not resolve on the
    # host, but 127.0.0.1 works both in the container and, through the ports below, on the host.
    command: ["--advertise", "127.0.0.1:7411"]
    environment:
      # The host is not the container's loopback, so its S3 clients need TLS.
      ARUSTIO_S3__PUBLIC_URL: https://127.0.0.1:7414
    ports:
      - "127.0.0.1:7411:7411"
      - "127.0.0.1:7412:7412"
      - "127.0.0.1:7413:7413"
      - "127.0.0.1:7414:7414"
    volumes:
      - arustio-data:/var/lib/arustio
      # The server writes its local token here at every start. sidecar.yml uses it.
      - arustio-run:/run/arustio
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    stop_grace_period: 30s
    restart: unless-stopped

volumes:
  minio-data:
  arustio-data:
  arustio-run:
