//! Runs Quorate clusters on Kubernetes.
//!
//! `api` defines the kinds that users write. `cluster` brings each cluster closer to its spec, one step at a time; start
//! reading there, because its `mod.rs` shows a whole reconcile. `backup` runs the backup Jobs. `controller` calls both
//! whenever an object changes. `plugin` has the commands of `kubectl quorate`.
//!
//! The crate exports only what a binary or a test uses, so that the compiler reports dead code.
//!
//! Imports point down this list and form no cycle. The test `tidy` checks that, and that no module below the line does I/O.
//!
//! ```text
//! operator/src/
//!   main, controller, watches               start the process, and watch objects
//!   plugin/                                 `kubectl quorate`, which runs kubectl and reads the kinds by their types
//!   cluster/mod                             the phases of a reconcile
//!   cluster/{prepare, observe, secure}/     requests to Kubernetes and to members
//!   cluster/{apply, execute}/
//!   backup/{observe, execute, ...}          requests for backups and schedules
//!   member_client, objects                  RPCs; reads and deletions of objects
//!   user_secrets                            polls the Secrets of users beside the reconciles
//!   queue, cache                            the time of each reconcile, and the responses that spare its requests
//!   context, metrics                        the client, Events and metrics
//!   ---- no I/O below ----
//!   backup/rules                            every decision about backups, from the reports of Jobs; it has a model test
//!   cluster/decide/                         the only choice of a step; it has a model test too
//!   cluster/{status, manifests}/            the conditions of a cluster, and its Kubernetes objects
//!   job_state/                              what a Job and its pods amount to
//!   backup/{job, ...}, owners, pods         the pods of Jobs and members; owners of objects
//!   cluster/{desired, observed, ...}        the inputs of a decision
//!   conditions, values                      conditions; quantities, durations, versions, hashes
//!   api/                                    the kinds; in `keys`, all ports, labels and annotations
//! ```

pub mod api;
mod backup;
mod cache;
mod cluster;
mod conditions;
pub mod context;
pub mod controller;
mod job_state;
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
mod queue;
pub mod rights;
pub mod telemetry;
#[cfg(test)]
mod tests;
mod user_secrets;
mod values;
mod watches;

pub use backup::job::CONTAINER as JOB_CONTAINER;
pub use plugin::run_plugin;
