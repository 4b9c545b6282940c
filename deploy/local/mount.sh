#!/bin/sh
# Usage: mount.sh [PATH [URI]]
#
# Mounts a bucket of the MinIO container in Arustio. PATH defaults to /data and URI to s3://arustio.
# If the bucket is already mounted, the script reports that and succeeds. It always checks the
# credentials first, so wrong ones are reported in either case.
#
# It uses MINIO_ROOT_USER and MINIO_ROOT_PASSWORD if they are set, or else the credentials that
# MinIO was started with. They are passed in the environment of `docker exec`, never as arguments.
#
#   ARUSTIO_SERVICE    the Compose service in which to run the CLI (default: arustio)
#   ARUSTIO_ENDPOINT   the store's URL as seen from the containers (default: http://minio:9000)
#   ARUSTIO_WAIT       total seconds to wait for Arustio and MinIO (default: 60)
set -u
cd "$(dirname "$0")/.." || exit 1

path=${1:-/data}
uri=${2:-s3://arustio}
service=${ARUSTIO_SERVICE:-arustio}
endpoint=${ARUSTIO_ENDPOINT:-http://minio:9000}
wait=${ARUSTIO_WAIT:-60}

fail() {
    echo "mount.sh: $*" >&2
    exit 1
}

if command -v docker-compose >/dev/null 2>&1; then
    compose="docker-compose"
elif docker compose version >/dev/null 2>&1; then
    compose="docker compose"
else
    fail "neither docker-compose nor docker compose is installed"
fi

# Prints the container ID of the service $1.
container() {
    id=$($compose ps -q "$1" 2>/dev/null | head -n 1)
    [ -n "$id" ] || fail "the service $1 has no container: start it with: $compose up -d"
    echo "$id"
}

# wait_for logs each new reason for waiting, sleeps for a second, and fails after the deadline.
deadline=$(($(date +%s) + wait))
last_reason=
wait_for() {
    if [ "$last_reason" != "$1" ]; then
        echo "waiting for $1" >&2
        last_reason=$1
    fi
    [ "$(date +%s)" -lt "$deadline" ] || fail "gave up after $wait s of waiting for $1 (see: $compose logs)"
    sleep 1
}

server=$(container "$service") || exit 1
minio=$(container minio) || exit 1

until output=$(docker exec "$server" arustio-server health --ready 2>&1); do
    wait_for "$service: $(echo "$output" | tail -n 1)"
done

minio_env() {
    docker exec "$minio" /bin/sh -c "printf %s \"\$$1\"" 2>/dev/null
}
ACCESS_KEY_ID=${MINIO_ROOT_USER:-}
until [ -n "$ACCESS_KEY_ID" ] || ACCESS_KEY_ID=$(minio_env MINIO_ROOT_USER); do
    wait_for "MinIO: its container is not running"
done
SECRET_ACCESS_KEY=${MINIO_ROOT_PASSWORD:-}
until [ -n "$SECRET_ACCESS_KEY" ] || SECRET_ACCESS_KEY=$(minio_env MINIO_ROOT_PASSWORD); do
    wait_for "MinIO: its container is not running"
done
export ACCESS_KEY_ID SECRET_ACCESS_KEY

arustio_mount() {
    docker exec -e ACCESS_KEY_ID -e SECRET_ACCESS_KEY "$server" arustio fs mount "$@" \
        -o access_key_id=env:ACCESS_KEY_ID -o secret_access_key=env:SECRET_ACCESS_KEY \
        -o endpoint="$endpoint" "$path" "$uri" 2>&1
}

# Fails with a one-line message, given the CLI's exit code ($1) and output ($2). Exit code 5 means
# that the store denied access.
fail_mount() {
    case $1:$2 in
    5:*InvalidAccessKeyId*)
        fail "wrong credentials: MinIO has no user \"$ACCESS_KEY_ID\" (MINIO_ROOT_USER)" ;;
    5:*SignatureDoesNotMatch*)
        fail "wrong credentials: incorrect password for user \"$ACCESS_KEY_ID\" (MINIO_ROOT_PASSWORD)" ;;
    *) fail "$(echo "$2" | tr '\n' ' ')" ;;
    esac
}

# Mounting an existing mount again does not contact the store, so check the store first. Exit code 7
# means that it is unavailable.
while :; do
    output=$(arustio_mount --check)
    code=$?
    [ $code -eq 7 ] || break
    wait_for "MinIO at $endpoint"
done
[ $code -eq 0 ] || fail_mount $code "$output"

output=$(arustio_mount)
code=$?
[ $code -eq 0 ] || fail_mount $code "$output"
case $output in
"already mounted: "*) echo "is mounted: ${output#already mounted: }" ;;
*) echo "$output" ;;
esac
