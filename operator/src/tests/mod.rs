//! Tests that span several modules, and need their private items.

mod samples;
mod security;
