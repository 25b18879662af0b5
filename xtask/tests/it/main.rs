//! Checks of the whole repository.

mod dependencies;
mod fuzz_seeds;
mod interface;
mod layering;
mod seams;
