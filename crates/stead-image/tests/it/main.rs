//! Integration tests that run the image builder with real tools.

mod architecture;
mod container;
mod debian;
mod hard_links;
mod images;
mod programs;
mod recipes;
mod store;
