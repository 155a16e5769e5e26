"""PALM's protobuf schemas do not conflict with the user's."""

from __future__ import annotations

import pytest
from google.protobuf import descriptor_pool
from google.protobuf.descriptor_pb2 import FileDescriptorProto

from palm.wire import codec, etcd, store


@pytest.mark.parametrize(
    ("name", "package"), [("palm.proto", "palm.v1"), ("store.proto", "shop"), ("etcd.proto", "palm.etcd")]
)
def test_user_schema_can_reuse_palm_file_and_message_names(name: str, package: str) -> None:
    assert codec and etcd and store  # importing these registers PALM's schemas
    user_file = FileDescriptorProto(name=name, package=package)
    user_file.message_type.add(name="Message")
    made = descriptor_pool.Default().AddSerializedFile(user_file.SerializeToString())
    assert list(made.message_types_by_name) == ["Message"]
