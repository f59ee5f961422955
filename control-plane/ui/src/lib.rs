//! The read-only web page of `pintle ui`, and its server.
