//! Places by their rules, and trips in a simulated network.

mod fixture;
mod place;
mod trips;
