# One image for servers, the gateway and the development registry: docker build -t palm .
ARG BASE=python:3.13-slim
FROM $BASE
COPY pyproject.toml README.md LICENSE requirements.lock /src/
COPY palm /src/palm
# The lock file lists the development tools too, so it only chooses the versions.
RUN python -m pip install --no-cache-dir --constraint /src/requirements.lock '/src[gateway,postgres,parquet,s3]' \
    && install -d -o 1000 -g 1000 /var/lib/palm
ENV PALM_DLQ=/var/lib/palm PYTHONUNBUFFERED=1
USER 1000:1000
WORKDIR /app
ENTRYPOINT ["palm"]
