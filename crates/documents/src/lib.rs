//! The parts of document search that need no model: chunking, a keyword index, and ranking.

pub mod chunking;
pub mod keywords;
pub mod ranking;
