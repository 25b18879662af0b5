//! Decides how an unfinished engine upgrade continues. The cluster may have changed since the earlier run, so the checks
//! and the backup are repeated. This module does no I/O.

use super::{
    plan::{InstallMethod, Observed, Plan, Step, obstacles},
    progress::Progress,
};
use crate::health::ApiState;
use stead_placement::snapshot::MemberName;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Resumption {
    /// No member has been changed, so the upgrade is planned again.
    Replan,
    Continue {
        obstacles: Vec<String>,
        /// The members to back up again. The others have the new version or are being switched to it.
        back_up: Vec<MemberName>,
    },
}

impl Progress {
    /// Returns whether the last members may already have been switched. Only finishing the upgrade then makes the API
    /// available again.
    pub(super) fn is_in_last_switch(&self) -> bool {
        self.steps.iter().skip(self.step + 1).all(|step| matches!(step, Step::Await { .. }))
    }
}

/// `may_give_up` says whether the operator has allowed the upgrade to continue without missing members.
pub fn resumption(saved: &Progress, observed: &Observed, may_give_up: bool) -> Resumption {
    let members = &observed.health.members;
    let is_ready = |name: &MemberName| {
        observed.health.member(&name.0).is_some_and(|member| member.api == Some(ApiState::Ready))
    };
    // The first member is in an unknown state because of the upgrade itself. The last members are exempt from the checks
    // only if the earlier run may have shut them down, or if the operator accepts their loss.
    let is_by_image = matches!(saved.options.method, InstallMethod::Image { .. });
    let is_last_exempt = may_give_up || is_by_image;
    let mut exempt: Vec<MemberName> = Vec::new();
    for (index, step) in saved.steps.iter().enumerate().take(saved.step + 1) {
        let is_first = matches!(saved.steps.get(index + 1), Some(Step::Prove { .. }));
        if let Step::Switch { members, .. } = step
            && (is_first || is_last_exempt)
        {
            exempt.extend(members.iter().cloned());
        }
    }
    // A member that is switched to an image keeps responding while its shutdown is under way.
    let may_stop = |name: &MemberName| is_by_image && exempt.contains(name);
    let is_old = |name: &&MemberName| {
        is_ready(name) && !may_stop(name) && observed.releases.get(*name) == saved.releases.get(*name)
    };
    let back_up = observed.releases.keys().filter(is_old).cloned().collect();
    let is_unchanged = observed.releases == saved.releases
        && exempt.iter().all(|name| is_ready(name) && !may_stop(name))
        && members.iter().all(|member| member.version.as_ref().is_none_or(|version| *version == saved.from));
    let has_switched =
        saved.steps.iter().take(saved.step + 1).any(|step| matches!(step, Step::Switch { .. }));
    if is_unchanged || !has_switched || !observed.releases.keys().eq(saved.releases.keys()) {
        return Resumption::Replan;
    }
    let oldest = observed.releases.values().min();
    exempt.extend(
        observed.releases.iter().filter(|(_, release)| Some(*release) > oldest).map(|(name, _)| name.clone()),
    );
    let rest = Plan {
        from: saved.from.clone(),
        to: saved.options.version.clone(),
        steps: saved.steps.iter().skip(saved.step).cloned().collect(),
        rehearses: false,
        stops: 0,
        obstacles: Vec::new(),
    };
    Resumption::Continue { obstacles: obstacles(observed, &rest, &exempt), back_up }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::upgrade::engine::plan::{
        Release, UpgradeOptions,
        tests::{by_command, observed},
    };

    /// Resumes an upgrade of the members a to d, in which d goes first, at the given step.
    fn resume(step: usize, silent: &[usize], is_first_ahead: bool) -> Resumption {
        let mut observed = observed();
        let saved = Progress {
            options: by_command(),
            from: observed.version.clone(),
            releases: observed.releases.clone(),
            steps: Plan::new(&observed, &by_command()).steps,
            step,
            backup: None,
        };
        silent.iter().for_each(|index| observed.health.members[*index].api = Some(ApiState::Silent));
        if is_first_ahead {
            observed.releases.insert("d".into(), Release { schema: 77, extensions: 450 });
        }
        resumption(&saved, &observed, false)
    }

    #[test]
    fn an_upgrade_that_changed_nothing_is_planned_again() {
        assert_eq!(resume(2, &[], false), Resumption::Replan);
        assert_eq!(resume(2, &[2], false), Resumption::Replan);
    }

    #[test]
    fn a_member_that_may_be_shutting_down_is_not_backed_up() {
        let observed = observed();
        let options = UpgradeOptions { method: InstallMethod::Image { name: "next".into() }, ..by_command() };
        let steps = Plan::new(&observed, &options).steps;
        let step = steps.iter().position(|step| matches!(step, Step::Switch { .. })).unwrap();
        let saved = Progress {
            options,
            from: observed.version.clone(),
            releases: observed.releases.clone(),
            steps,
            step,
            backup: None,
        };
        let back_up = ["a", "b", "c"].map(MemberName::from).into();
        assert_eq!(
            resumption(&saved, &observed, false),
            Resumption::Continue { obstacles: Vec::new(), back_up }
        );
    }

    #[test]
    fn only_the_first_member_may_be_down_when_an_upgrade_continues() {
        let names = |names: &[&str]| names.iter().map(|name| MemberName::from(*name)).collect();
        for (step, is_ahead) in [(2, false), (3, true), (4, true)] {
            let back_up = names(&["a", "b", "c"]);
            assert_eq!(resume(step, &[3], is_ahead), Resumption::Continue { obstacles: Vec::new(), back_up });
            let obstacles = vec!["c is not ready, but every member needs the new version".to_owned()];
            let back_up = names(&["a", "b"]);
            assert_eq!(resume(step, &[2, 3], is_ahead), Resumption::Continue { obstacles, back_up });
        }
    }
}
