//! Lost majorities, and data directories that are corrupt, copied or rolled back.

pub(crate) mod copies;
pub(crate) mod lost_majority;
mod lost_users;
mod recover_file;
mod repairs;
mod reverted;
mod runbooks;
