//! Checks of the whole repository.

mod architecture;
mod dependencies;
mod fuzz_seeds;
mod layering;
mod mutations;
mod seams;
