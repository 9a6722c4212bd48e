//! Clients that compete for a member's memory, connections, CPU time and quota.

mod connections;
pub(crate) mod flow_control;
mod full_store;
mod memory;
#[cfg(all(target_os = "linux", not(quorate_portable)))]
mod preemption;
pub(crate) mod quotas;
mod slow_clients;
mod strangers;
mod window_steps;
