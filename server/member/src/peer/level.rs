//! Keeps data of a higher level away from older binaries. `quorate_storage::data_dir::Level` has the rules.

use quorate_storage::data_dir::{APPLY_LEVEL, FIRST_LEVEL};
use tonic::Status;

use crate::runtime::handle::Handle;

/// Refuses the member `id` if its binary, which supports `apply_level`, cannot read data of `level`.
pub(super) fn check(id: u64, apply_level: u32, level: u32) -> Result<(), Status> {
    let apply_level = apply_level.max(FIRST_LEVEL);
    if apply_level >= level {
        return Ok(());
    }
    Err(Status::failed_precondition(format!(
        "the cluster has level {level}, but the binary of member {id:x} supports only level {apply_level}; upgrade \
         that member and keep its data directory"
    )))
}

/// Raises the level of the member `own_id` to that of an admitted peer. Call this before taking the peer's data.
pub(super) async fn follow(own_id: u64, level: u32, handle: &Handle) -> Result<(), Status> {
    if level <= handle.level().get() {
        return Ok(());
    }
    check(own_id, APPLY_LEVEL, level)?;
    let handle = handle.clone();
    super::state::blocking(move || handle.level().raise(level)).await
}
