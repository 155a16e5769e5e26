"""The protobuf descriptor pool for PALM's own messages.

PALM does not use protobuf's default descriptor pool, so that its schemas cannot conflict with the user's. A descriptor
pool rejects duplicate file and message names, and a user may well have a schema called store.proto, or a copy of one of
PALM's schemas.
"""

from google.protobuf.descriptor_pool import DescriptorPool

POOL = DescriptorPool()
