//! Runs Quorate clusters on Kubernetes.
//!
//! `api` defines the kinds that users write. `backup` runs the Jobs of backups. `cluster` brings each cluster closer to its spec, one step at a time; its
//! first lines list the phases of a reconcile. `controller` calls it whenever an object changes. `plugin` has the commands of
//! `kubectl quorate`.
//!
//! Imports point down this list and form no cycle. The test `tidy` checks that, and that no module below the line does I/O.
//!
//! ```text
//! operator/src/
//!   main, controller, watches               start the process, and watch objects
//!   plugin/                                 `kubectl quorate`, which runs kubectl and reads the kinds by their types
//!   cluster/mod                             the phases
//!   cluster/{observe, apply, execute, ...}  requests to Kubernetes and to members, also for security and restores
//!   backup/{observe, execute, ...}          requests for backups and schedules
//!   member_client, objects                  RPCs; reads and deletions of objects
//!   user_secrets                            polls the Secrets of users beside the reconciles
//!   queue, cache                            the time of each reconcile, and the responses that spare its requests
//!   context, metrics                        the client, Events and metrics
//!   ---- no I/O below ----
//!   cluster/decide                          the only choice of a step; the model test drives it
//!   cluster/{plan, replace, status, ...}    rules, conditions, manifests, validation, certificates
//!   backup/rules                            every decision about backups, from the reports of Jobs; it has a model test too
//!   backup/{job, ...}, owners, pods         the pods of Jobs and members; owners of objects
//!   cluster/{desired, observed, ...}        the inputs of a decision
//!   values                                  quantities, durations, versions, hashes
//!   api/                                    the kinds; in `keys`, all ports, labels and annotations
//! ```

pub mod api;
pub mod backup;
mod cache;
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
mod queue;
pub mod rights;
pub mod telemetry;
mod user_secrets;
mod values;
mod watches;

pub use plugin::run_plugin;
