# Copies this pod's certificate to the node's container whenever Kubernetes updates it.
# All pods of a StatefulSet mount the same Secrets, and a mount of only one (subPath) would receive no renewal.
trap exit TERM
umask 077
cd /etc/raftcoord/certs
copied=
while :; do
    source=`readlink -f /secrets/..data`/$NODE
    if [ "$source" != "$copied" ] && [ -s "$source/tls.key" ]; then
        copy=`mktemp -d .copy-XXXXXX`
        if cp "$source"/* "$copy" && chmod 600 "$copy"/* && ln -sfn "$copy" .next && mv -T .next "node.$NODE"; then
            ln -sf "node.$NODE/revoked" "node.$NODE/tokens" .
            copied=$source
        fi
        find . -maxdepth 1 -name '.copy-*' ! -name "`readlink "node.$NODE"`" -exec rm -r {} +
    fi
    sleep 2 &
    wait
done
