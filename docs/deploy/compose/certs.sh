# The service `certs` of compose.yaml. It runs `raftcoord certs ARGUMENT...`, and copies each service's files to its volume.
set -eu
cd /etc/raftcoord/certs

# Only a new installation has no authority. The service `found` deletes this file when it has created the ledger.
[ -n "$(ls -I lost+found)" ] || touch /var/lib/raftcoord/pending

raftcoord certs "$@"
[ -f client.shop.pem ] || raftcoord certs issue client:shop

# A volume is named after a role, such as resolver, or after one certificate, such as node.n1.
for role in $(ls /roles); do
    for file in "$role".pem "$role".*.pem revoked tokens; do
        [ -f "$file" ] || continue
        # The rename keeps a running process from reading an incomplete file.
        install -o 10001 -g 10001 -m 0600 "$file" "/roles/$role/.new"
        mv "/roles/$role/.new" "/roles/$role/$file"
    done
done
