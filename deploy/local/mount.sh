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
# It then gives this machine access: it creates an administrator named host-UID, stores its token in
# ~/.config/arustio/compose.token, and logs in the CLI unless that is logged in to another cluster.
# A token that no longer works, for example after `down --volumes`, is replaced.
#
#   ARUSTIO_CLI        the CLI on this machine (default: arustio)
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
cli=${ARUSTIO_CLI:-arustio}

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
    # Compose 2 lists a stopped container only with -a, which also lists those of `compose run`.
    [ -n "$id" ] || id=$($compose ps -a -q "$1" 2>/dev/null | head -n 1)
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
[ "$code" -eq 0 ] || fail_mount "$code" "$output"

output=$(arustio_mount)
code=$?
[ "$code" -eq 0 ] || fail_mount "$code" "$output"
case $output in
"already mounted: "*) echo "is mounted: ${output#already mounted: }" ;;
*) echo "$output" ;;
esac

config_dir=${XDG_CONFIG_HOME:-${HOME:-}/.config}/arustio
token_file=$config_dir/compose.token
login_file=$config_dir/login.toml
token=$(cat "$token_file" 2>/dev/null)

# The containers work without access from this machine, so the remaining steps cannot fail the script.
skip_login() {
    echo "mount.sh: this machine has no access to the cluster: $(printf %s "$*" | tr '\n' ' ')" >&2
    exit 0
}

# Prints the string field $1 of each JSON object on stdin.
json_field() {
    sed -n "s/.*\"$1\":\"\([^\"]*\)\".*/\1/p"
}

# Returns whether the CLI's stored login has $token.
is_logged_in() {
    stored=$(sed -n 's/^token_file = "\(.*\)"$/\1/p' "$login_file" 2>/dev/null)
    [ -n "$stored" ] && [ "$(cat "$config_dir/$stored" 2>/dev/null)" = "$token" ]
}

# Returns whether the cluster accepts $token. Exit code 5 means that it does not.
is_token_valid() {
    [ -n "$token" ] || return 1
    output=$(ARUSTIO_TOKEN=$token docker exec -e ARUSTIO_TOKEN "$server" arustio whoami 2>&1)
    case $? in
    0) return 0 ;;
    5) return 1 ;;
    *) skip_login "$output" ;;
    esac
}

# Writes a new token to $token_file, and deletes a login that has the old one. In the container, the
# CLI uses the server's local token. Exit code 4 means that the user exists.
create_token() {
    umask 077
    output=$(mkdir -p "$config_dir" 2>&1) || skip_login "$output"
    user=host-$(id -u)
    output=$(docker exec "$server" arustio admin user add "$user" --admin --json 2>&1)
    case $? in
    0) ;;
    4) output=$(docker exec "$server" arustio admin user rotate-token "$user" --json 2>&1) ||
        skip_login "$output" ;;
    *) skip_login "$output" ;;
    esac
    if is_logged_in; then
        rm -f "$login_file"
    fi
    rm -f "$token_file"
    echo "$output" | json_field token >"$token_file" || skip_login "cannot write $token_file"
}

has_cli() {
    command -v "$cli" >/dev/null 2>&1
}

if ! is_token_valid; then
    create_token
elif is_logged_in || ! has_cli; then
    exit 0
fi

output=$(docker exec "$server" arustio admin raft list --json 2>&1) || skip_login "$output"
addresses=$(echo "$output" | json_field address | paste -sd , -)
if has_cli && [ ! -e "$login_file" ]; then
    "$cli" login --server "$addresses" <"$token_file" && exit 0
elif has_cli; then
    echo "the CLI stays logged in to another cluster"
fi
echo "to use this cluster from this machine: export ARUSTIO_SERVER=$addresses ARUSTIO_TOKEN_FILE=\"$token_file\""
