# Shell functions that replace scp, sudo, the package installation and systemd on the hosts of empty_hosts.py.

umask 022

scp() {
    local to=${!#}
    to=${to#root@}
    cp "${@:1:$#-1}" "/hosts/${to%:*}/root/${to#*:}"
}

# /usr belongs to the real machine and is read-only, so /links takes the place of /usr/bin on PATH.
ln() { command ln "${@/#\/usr\/bin\//\/links\/}"; }

sudo() {
    if [ "$1" = -u ]; then setpriv --reuid="$2" --regid="$2" --clear-groups "${@:3}"; else "$@"; fi
}

# python3 -m venv DIRECTORY. Its pip installs the release whose import path is in the clone's file .release.
python3() {
    local name
    mkdir -p "$3/bin"
    printf '#!/bin/sh\ncp .release %s\n' "$3" > "$3/bin/pip"
    for name in python raftcoord; do
        printf '#!/bin/sh\nPYTHONPATH=$(cat %s/.release) exec "%s" "$@"\n' "$3" "$TEST_BIN/$name" > "$3/bin/$name"
    done
    chmod +x "$3"/bin/*
}

journalctl() { cat "/var/log/$2"; } # -u UNIT

# enable and disable imply --now. Timers do not fire, and a failed service is not restarted.
systemctl() {
    local unit
    for unit in "${@:2}"; do
        case $1:$unit in
            *:--now) ;;
            *.timer) test -f "/etc/systemd/system/$unit" ;;
            enable:*) touch "/etc/enabled/$unit" && _start ;;
            disable:*) rm "/etc/enabled/$unit" && _stop ;;
            start:*) _start ;;
            stop:*) _stop ;;
            restart:*) _stop && _start ;;
            is-active:*) _is_active ;;
            *) echo "systemctl $1 has no substitute" && false ;;
        esac || return
    done
}

boot() { systemctl start $(ls /etc/enabled); }

# Kills a service, as a power failure would.
crash() {
    local unit=$1
    kill -KILL "$(cat "/run/$unit.pid")"
    _wait_for_exit
}

# The following functions act on $unit.

_file() { echo "/etc/systemd/system/${unit/@*/@}.service"; }

_setting() (
    shopt -s nullglob
    sed -n "s/%i/${unit#*@}/g; s/^$1=//p" "$(_file)" "$(_file)".d/*.conf
)

_is_active() { [ -e "/run/$unit.pid" ] && [ ! -s "/run/$unit.status" ]; }

_wait_for_exit() { while _is_active; do sleep 0.05; done; }

_has_succeeded() { [ "$(cat "/run/$unit.status")" = 0 ] || { cat "/var/log/$unit" && false; }; }

_stop() {
    _is_active || return 0
    kill "$(cat "/run/$unit.pid")"
    _wait_for_exit
    _has_succeeded
}

_start() {
    if _is_active; then return; fi
    ls "$(_file)" > /dev/null || return
    rm -f "/run/$unit".*
    unit=$unit setsid --fork bash -c 'unshare --mount bash -ec _execute; echo $? > "/run/$unit.status"' \
        < /dev/null &> "/var/log/$unit"
    until [ -s "/run/$unit.pid" ] || [ -s "/run/$unit.status" ]; do sleep 0.05; done
    case $(_setting Type) in
        oneshot) _wait_for_exit && _has_succeeded ;;
        notify)
            while _is_active && ! grep -q '^raftcoord node .* ready' "/var/log/$unit"; do sleep 0.05; done
            _is_active || _has_succeeded
            ;;
    esac
}

_execute() {
    local each user
    echo $$ > "/run/$unit.pid"
    user=$(_setting User)
    HOME=$(getent passwd "$user" | cut -d: -f6)
    for each in $(_setting StateDirectory); do install -d -m 0700 -o "$user" -g "$user" "/var/lib/$each"; done
    cd "/$(_setting WorkingDirectory)"
    case $(_setting ProtectHome) in
        yes) _hide_homes 0000 ;;
        tmpfs) _hide_homes 0755 ;;
    esac
    if [ "$(_setting ProtectSystem)" = strict ]; then mount --rbind -o ro /etc /etc; fi
    for each in $(_setting Environment) $(cat /dev/null $(_setting EnvironmentFile)); do export "$each"; done
    umask "$(_setting UMask)"
    eval "set -- $(_setting ExecStart | tail -n 1)"
    exec setpriv --reuid="$user" --regid="$(_setting Group)" --clear-groups \
        "$TEST_BIN/python" "$TEST_ROOT/tests/deploy/confined.py" "$(_file)" "$@"
}

# systemd covers all of /home and /root, but Python and this repository may be there.
_hide_homes() { # MODE
    local each
    for each in "/home/$user" /root/raftcoord; do
        if [[ $TEST_ROOT/ != "$each"/* ]]; then
            mkdir -p "$each"
            mount -t tmpfs -o "ro,mode=$1" tmpfs "$each"
        fi
    done
}
