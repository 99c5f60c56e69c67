//! The parts of document search that need no model: decoding text files, a keyword index, and ranking.

pub mod encoding;
pub mod keywords;
pub mod ranking;
