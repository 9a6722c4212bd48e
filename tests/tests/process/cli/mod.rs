//! The commands that people type, other than those for backups and for an undo.

mod ctl;
mod demo;
mod habits;
mod locked_programs;
mod mistakes;
mod top;
mod usage;
