//! Renders a topology as an SVG picture and as a live page with traffic and faults. `stead net graph` supplies the data.

pub mod page;
pub mod picture;
pub mod serve;
