//! Explains a cluster from what its API serves: `pintle journey` and `pintle why`.
