//! Guests in wasmtime. The node's tests cover the program and its protocol.

mod fixture;
mod guests;
mod scripted_guest;
