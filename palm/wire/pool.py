"""The protobuf descriptor pool for PALM's own messages.

The default pool is left to the user. It rejects duplicate file and message names, and a user's schema may be called
store.proto or be a copy of PALM's.
"""

from google.protobuf.descriptor_pool import DescriptorPool

POOL = DescriptorPool()
