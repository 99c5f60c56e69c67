//! Guests in the sandbox, places by their rules, and trips in a simulated network.

mod fixture;
mod place;
mod puppet;
mod sandbox;
mod trips;
