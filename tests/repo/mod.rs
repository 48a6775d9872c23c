//! Tests of the repository itself: the manual, the structure of the code, and the gate.

mod dependencies;
pub mod docs;
mod gate;
mod layers;
mod source_tree;
