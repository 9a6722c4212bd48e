//! Runs Quorate clusters on Kubernetes.
//!
//! `api` defines the kinds that users write. `backup` runs the Jobs of backups. `cluster` brings each cluster closer to its spec, one step at a time; its
//! first lines list the phases of a reconcile. `controller` calls it whenever an object changes. `plugin` has the commands of
//! `kubectl quorate`.

pub mod api;
pub mod backup;
pub mod cluster;
pub mod context;
pub mod controller;
pub mod lease;
mod member_client;
pub mod metrics;
mod objects;
mod obstacles;
mod owners;
#[cfg(test)]
mod pinned;
mod plugin;
mod pods;
pub mod rights;
pub mod telemetry;
mod values;

pub use plugin::run_plugin;
