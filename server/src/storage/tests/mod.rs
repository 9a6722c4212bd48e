//! Helpers for tests that access the disk.

pub(crate) mod test_fs;
