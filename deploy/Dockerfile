# A microos node. Build it from the root of the repository:
#
#     docker build --file deploy/Dockerfile --tag microos .
#
# The `cassandra` extra has no wheel for Python 3.15 yet.
FROM python:3.14-slim

# Add the extras of any external engines, as in `auth,cli,http,redis`.
ARG EXTRAS=auth,cli,http
COPY LICENSE README.md constraints.txt pyproject.toml /src/
COPY microos /src/microos
RUN pip install --no-cache-dir --constraint /src/constraints.txt "/src[${EXTRAS}]" \
    && install -d -o 10001 -g 10001 /data

# The ID is numeric so that Kubernetes can verify `runAsNonRoot`.
USER 10001:10001
# The `microos` command in the container finds the node through this variable, too.
ENV MICROOS_DATA_DIR=/data/node
VOLUME /data
EXPOSE 7946/tcp 7946/udp 7980/tcp

HEALTHCHECK --interval=10s --timeout=5s --start-period=60s CMD ["python", "-P", "-c", \
    "import urllib.request as r; r.build_opener(r.ProxyHandler({})).open('http://127.0.0.1:7980/health/ready')"]

# The node is PID 1, which would lose a SIGTERM that arrives while Python is starting. Blocking the
# signal keeps it pending until the node can handle it.
ENTRYPOINT ["env", "--block-signal=TERM", "microos-node"]
# This is the container's own network. The metrics need no credentials, so keep the port private.
CMD ["--http", "0.0.0.0:7980"]
