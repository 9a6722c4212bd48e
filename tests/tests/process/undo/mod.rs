//! `quorate ctl undelete` and `quorate ctl revert`.

mod checks;
mod closed_output;
mod near_quota;
pub(crate) mod revert;
mod undelete;
