# A cluster of three metadata servers with S3 endpoints, three block nodes and MinIO. Choose a MinIO
# user and password (there are no defaults), then run in this directory:
#   export MINIO_ROOT_USER=... MINIO_ROOT_PASSWORD=...
#   export COMPOSE_FILE=cluster.yml COMPOSE_PROJECT_NAME=arustio-cluster ARUSTIO_SERVICE=meta1
#   docker-compose run --rm key        # once: generates the cluster key in its own volume
#   docker-compose up -d
#   ./local/mount.sh
# This example shows how the servers find each other. Everything runs on one machine, so it does not
# survive a machine failure. To set up three machines, see ../docs/getting-started.md.
#
# Security: all Arustio connections between containers use TLS. Only the metadata servers get the
# cluster key. Block nodes get a join token, which is valid for their role only. Clients need an
# access token; mount.sh creates one, and logs in the `arustio` CLI of this machine.
#
# Addresses: each server has a fixed IP address in this network and advertises that instead of its
# container name. On Linux, the host can reach these addresses too, so clients outside the
# containers also work. Set ARUSTIO_SUBNET to use a different subnet.

x-arustio: &arustio
  image: arustio/arustio:local
  build:
    context: ..
    dockerfile: deploy/Dockerfile.source
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  stop_grace_period: 30s
  restart: unless-stopped

x-metadata: &metadata
  ARUSTIO_SERVER__ROLE: metadata,s3
  ARUSTIO_CLUSTER__MEMBERS: "1=${ARUSTIO_SUBNET:-172.30.74}.11:7411,2=${ARUSTIO_SUBNET:-172.30.74}.12:7411,3=${ARUSTIO_SUBNET:-172.30.74}.13:7411"
  ARUSTIO_CLUSTER__KEY_FILE: /etc/arustio/cluster.key

x-block: &block
  <<: *arustio
  environment:
    ARUSTIO_SERVER__ROLE: block
    ARUSTIO_CLUSTER__JOIN: "${ARUSTIO_SUBNET:-172.30.74}.11,${ARUSTIO_SUBNET:-172.30.74}.12,${ARUSTIO_SUBNET:-172.30.74}.13"
    ARUSTIO_CLUSTER__TOKEN_FILE: /etc/arustio/block.token
  depends_on:
    token:
      condition: service_completed_successfully

services:
  # Generates the shared cluster key, from which the certificates are derived, and which encrypts
  # mount credentials. `up` does not start this.
  key:
    <<: *arustio
    profiles: [setup]
    command: ["--make-key", "/etc/arustio/cluster.key"]
    restart: "no"
    network_mode: none
    volumes: ["cluster-key:/etc/arustio"]

  # Writes a new join token at every `up`, and exits. The token is valid for an hour; a block node
  # needs it only once, to get its certificate. After a key rotation, the current key is in meta1's
  # data directory.
  token:
    <<: *arustio
    command: ["join-token", "--output", "/data/block.token"]
    environment: *metadata
    restart: "no"
    network_mode: none
    volumes: ["cluster-key:/etc/arustio:ro", "meta1-data:/var/lib/arustio:ro", "block-token:/data"]

  meta1:
    <<: *arustio
    command: ["--member", "1"]
    environment: *metadata
    networks: {default: {ipv4_address: "${ARUSTIO_SUBNET:-172.30.74}.11"}}
    volumes: ["cluster-key:/etc/arustio:ro", "meta1-data:/var/lib/arustio"]

  meta2:
    <<: *arustio
    command: ["--member", "2"]
    environment: *metadata
    networks: {default: {ipv4_address: "${ARUSTIO_SUBNET:-172.30.74}.12"}}
    volumes: ["cluster-key:/etc/arustio:ro", "meta2-data:/var/lib/arustio"]

  meta3:
    <<: *arustio
    command: ["--member", "3"]
    environment: *metadata
    networks: {default: {ipv4_address: "${ARUSTIO_SUBNET:-172.30.74}.13"}}
    volumes: ["cluster-key:/etc/arustio:ro", "meta3-data:/var/lib/arustio"]

  block1:
    <<: *block
    command: ["--advertise", "${ARUSTIO_SUBNET:-172.30.74}.21:7411"]
    networks: {default: {ipv4_address: "${ARUSTIO_SUBNET:-172.30.74}.21"}}
    volumes: ["block-token:/etc/arustio:ro", "block1-data:/var/lib/arustio"]

  block2:
    <<: *block
    command: ["--advertise", "${ARUSTIO_SUBNET:-172.30.74}.22:7411"]
    networks: {default: {ipv4_address: "${ARUSTIO_SUBNET:-172.30.74}.22"}}
    volumes: ["block-token:/etc/arustio:ro", "block2-data:/var/lib/arustio"]

  block3:
    <<: *block
    command: ["--advertise", "${ARUSTIO_SUBNET:-172.30.74}.23:7411"]
    networks: {default: {ipv4_address: "${ARUSTIO_SUBNET:-172.30.74}.23"}}
    volumes: ["block-token:/etc/arustio:ro", "block3-data:/var/lib/arustio"]

  minio:
    image: minio/minio:RELEASE.2025-09-07T16-13-09Z
    # MinIO treats each subdirectory of /data as a bucket, so this creates the bucket up front.
    entrypoint: ["/bin/sh", "-c"]
    command: ["mkdir -p /data/arustio && exec minio server /data --address :9000 --console-address :9001"]
    environment:
      MINIO_ROOT_USER: ${MINIO_ROOT_USER:?set it to a user name of your choice}
      MINIO_ROOT_PASSWORD: ${MINIO_ROOT_PASSWORD:?set it to a password of at least 8 characters}
    ports:
      - "127.0.0.1:9000:9000"
      - "127.0.0.1:9001:9001"
    volumes:
      - minio-data:/data
    restart: unless-stopped

networks:
  default:
    ipam:
      config:
        - subnet: "${ARUSTIO_SUBNET:-172.30.74}.0/24"

volumes:
  cluster-key:
  block-token:
  meta1-data:
  meta2-data:
  meta3-data:
  block1-data:
  block2-data:
  block3-data:
  minio-data:
