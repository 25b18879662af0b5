//! `stead net fault`, which edits the faults that a link already has instead of adding one.

use super::{Subject, invalid};
use stead_cluster::faults::store;
use stead_cluster::{
    ClusterError, Events, Host,
    error::RequestError,
    state::faults::{FaultList, now_us},
};
use stead_cluster_file::FaultRule;
use stead_core::ClusterName;
use stead_network::faults::WiresState;
use stead_spec::faults::{Change, Fault, Faults, Timing, WireFaults};

/// A change to the faults that a link has until it is healed.
#[derive(Debug)]
pub struct LinkChange {
    pub faults: Change,
    /// Whether to change only the frames that the link's node sends.
    pub one_way: bool,
    /// Removes or restores the carrier. `None` keeps it as it is, unless `faults` clears all faults.
    pub no_carrier: Option<bool>,
}

/// Returns the faults of the link afterwards.
pub async fn change_link(
    host: &Host,
    name: &ClusterName,
    link: &str,
    change: LinkChange,
    events: &Events,
) -> Result<WiresState, ClusterError> {
    let subject = Subject::open(host, name)?;
    // Any effect will do to look the link up, except that not every backend can remove a carrier.
    let rule = FaultRule {
        link: Some(link.to_owned()),
        down: true,
        no_carrier: change.no_carrier == Some(true),
        ..FaultRule::default()
    };
    let targets = subject.targets();
    let resolved = rule.typed().and_then(|rule| targets.resolve(&rule)).map_err(invalid)?;
    let is_on_link = targets.matcher(&rule).map_err(invalid)?;
    let Some(sample @ Fault::Link { node, network, .. }) = resolved.first() else {
        return Ok(WiresState::default());
    };
    Faults::default().changed(&change.faults).map_err(RequestError::Fault)?;
    subject.check_node(sample, Timing::default())?;
    subject.require_up(events).await?;

    let mut new = sample.clone();
    let edited = store::edit(&subject.cluster.layout, move |list| {
        let faults = change.apply(take_current(list, &new, &change, is_on_link));
        if let Fault::Link { faults: effect, .. } = &mut new {
            *effect = faults;
        }
        if !faults.is_none() {
            list.add(new, Timing::default(), false);
        }
    })
    .await?;
    let mut state = edited.wires;
    let prefix = format!("{node}:");
    state.wires.retain(|link| link.wire.bridge == *network && link.wire.name.starts_with(&prefix));
    Ok(state)
}

/// Heals the faults that the change replaces, and returns the sum of those on the same end as `sample`.
fn take_current(
    list: &mut FaultList,
    sample: &Fault,
    change: &LinkChange,
    is_on_link: impl Fn(&Fault) -> bool,
) -> WireFaults {
    let mut current = WireFaults::default();
    for entry in &mut list.entries {
        if !entry.is_standing() || entry.wanted(now_us()).is_none() || !is_on_link(&entry.fault) {
            continue;
        }
        let is_on_same_end = entry.fault.is_same_setting(sample);
        match &mut entry.fault {
            Fault::Link { faults, .. } if is_on_same_end => {
                current = current.with(faults);
                entry.is_healed = true;
            }
            // The cable may have been unplugged at its other end.
            Fault::Link { faults, .. } if change.no_carrier == Some(false) => {
                faults.no_carrier = false;
                entry.is_healed = faults.is_none();
            }
            Fault::Filter { .. } if change.faults.clear => entry.is_healed = true,
            _ => {}
        }
    }
    current
}

impl LinkChange {
    fn apply(&self, current: WireFaults) -> WireFaults {
        let from = current.from.changed(&self.faults).unwrap_or(current.from);
        let to =
            if self.one_way { current.to } else { current.to.changed(&self.faults).unwrap_or(current.to) };
        let no_carrier = self.no_carrier.unwrap_or(current.no_carrier && !self.faults.clear);
        WireFaults { from, to, no_carrier }
    }
}
