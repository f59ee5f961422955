//! The Container Runtime Interface (`runtime.v1`), served from the node's runtime and image store.
