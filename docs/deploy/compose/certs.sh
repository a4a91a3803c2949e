# The service `certs` of compose.yaml. It runs `raftcoord certs ARGUMENT...`, and copies each role's files to that role's volume.
set -eu
cd /etc/raftcoord/certs

raftcoord certs "$@"
[ -f client.worker.pem ] || raftcoord certs issue client:worker

for role in node resolver client operator; do
    for file in "$role".*.pem revoked tokens; do
        [ -f "$file" ] || continue
        # The rename keeps a running process from reading an incomplete file.
        install -o 10001 -g 10001 -m 0600 "$file" "/roles/$role/.new"
        mv "/roles/$role/.new" "/roles/$role/$file"
    done
done
