#!/bin/sh
# A stand-in for `systemctl` that runs the shipped arustio-server.service.
#
# It applies the unit's user, umask, directories, environment and command, but not its sandbox. Like
# systemd, it does not wait until the server is ready. Unlike systemd, it restarts no failed server.
set -eu
pid_file=/run/arustio-server.pid

# Prints the value of a setting of the unit.
setting() {
    sed -n "s/^$1=//p" /usr/share/doc/arustio/deploy/systemd/arustio-server.service
}

is_active() {
    [ -f $pid_file ] && kill -0 "$(cat $pid_file)" 2>/dev/null
}

stop() {
    ! is_active || kill -s "$1" "$(cat $pid_file)"
    while is_active; do sleep 0.02; done
    runtime_dir=$(setting RuntimeDirectory)
    rm -rf $pid_file "/run/${runtime_dir:?}"
}

start() {
    ! is_active || return 0
    user=$(setting User) group=$(setting Group)
    install -d -o "$user" -g "$group" -m "$(setting StateDirectoryMode)" \
        "/var/lib/$(setting StateDirectory)"
    install -d -o "$user" -g "$group" -m "$(setting RuntimeDirectoryMode)" \
        "/run/$(setting RuntimeDirectory)"
    file=$(setting EnvironmentFile | sed 's/^-//')
    export "$(setting Environment)"
    if [ -f "$file" ]; then
        while read -r variable; do export "$variable"; done <"$file"
    fi
    (
        umask "$(setting UMask)"
        unset HOME
        cd /
        eval exec setsid setpriv --reuid "$user" --regid "$group" --clear-groups "$(setting ExecStart)"
    ) </dev/null >>/run/arustio-server.log 2>&1 &
    echo $! >$pid_file
    eval "$(setting ExecStartPost | sed 's/^+//')"
}

case "$*" in
"start arustio-server" | "enable --now arustio-server") start ;;
"stop arustio-server") stop TERM ;;
"restart arustio-server") stop TERM && start ;;
"kill --signal=KILL arustio-server") stop KILL ;;
"is-active arustio-server") is_active ;;
*) echo "the stand-in does not support: systemctl $*" >&2 && exit 1 ;;
esac
