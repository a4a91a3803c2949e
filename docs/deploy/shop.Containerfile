# The example shop, for its web process and its worker. From the top of the repository, after scripts/release:
#
#   podman build -t shop --build-context dist=dist -f docs/deploy/shop.Containerfile docs/examples/django_shop

FROM docker.io/library/python:3.15-slim
COPY --from=dist raftcoord-*.whl /tmp/
RUN pip install --no-cache-dir "$(ls /tmp/raftcoord-*.whl)[databases]" django gunicorn
WORKDIR /opt/shop
# Not the whole directory, which can contain development databases and raftcoord-data.
COPY manage.py ./
COPY shop shop
USER 10001:10001
