//! Checks that the disks of a leaving member hold no copy of an instance that may still be needed.
//!
//! After a power cut on the target of a move, the database lists the instance there, and only the source has its data.

use super::DrainError;
use crate::volumes::{VolumeError, Volumes, choices};

/// Fails unless every leftover volume on `member` is proven redundant. Call this before its disks are deleted.
/// `flags` select the cluster in the commands that the error suggests.
pub async fn check_leftovers(volumes: Volumes<'_>, member: &str, flags: &str) -> Result<(), DrainError> {
    let unchecked = |source| DrainError::Volumes { member: member.to_owned(), source: Box::new(source) };
    let mut survey = volumes.survey(&[member]).await.map_err(unchecked)?;
    if let Some((_, error)) = survey.unsearched.pop() {
        return Err(unchecked(error));
    }
    for leftover in survey.leftovers.iter().filter(|leftover| leftover.member.0 == member) {
        match volumes.prove_redundant(leftover, &survey.leftovers).await {
            Ok(_) => {}
            Err(reason @ (VolumeError::MayBeNeeded(_) | VolumeError::Driver { .. })) => {
                return Err(DrainError::HoldsLeftover {
                    member: member.to_owned(),
                    leftover: leftover.describe(),
                    reason: reason.to_string(),
                    choices: choices(&leftover.name(), leftover.can_be_put_back(), flags),
                });
            }
            Err(error) => return Err(unchecked(error)),
        }
    }
    Ok(())
}
