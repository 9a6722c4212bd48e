//! The Rust example of docs/clients.md, which `.ci/clients` extracts.

include!(env!("EXAMPLE"));
