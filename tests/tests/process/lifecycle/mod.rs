//! How a member starts and stops, and what its clients see meanwhile.

mod accidental_starts;
mod departure;
mod draining;
mod start_and_stop;
