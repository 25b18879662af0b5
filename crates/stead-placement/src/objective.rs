//! The goals that balancing can have.

/// What a plan optimises once the constraints and group preferences are met.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub enum Objective {
    /// Spread every resource evenly, and relieve crowded members even if the highest load cannot be lowered.
    #[default]
    Even,
    /// Only lower the highest weighted utilisation of any member and resource. This usually takes fewer moves.
    Peak,
}
