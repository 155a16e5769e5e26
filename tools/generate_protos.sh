#!/usr/bin/env bash
# Regenerate palm/wire/*_pb2.py from protos/. Needs grpcio-tools 1.71 (its output loads on protobuf 5.29 to 7).
set -euo pipefail
cd "$(dirname "$0")/.."
for name in "$@"; do
  "${PROTO_PYTHON:-python}" -m grpc_tools.protoc -I palm/wire=protos --python_out=. --pyi_out=. "palm/wire/$name.proto"
  # Use PALM's own descriptor pool and leave the default one to the user: see palm/wire/pool.py.
  sed -i -e 's/^from google.protobuf import descriptor_pool as _descriptor_pool$/from palm.wire.pool import POOL as _POOL/' \
    -e 's/_descriptor_pool\.Default()/_POOL/' "palm/wire/${name}_pb2.py"
done
