//! Observes the cluster and plans evacuations, without changing anything.

use super::{
    Evacuation, EvacuationError, MAX_ROUNDS, check_record, get_member,
    online::{finds_offline, wait_until_online},
};
use crate::{
    instance::id_of,
    observe::{self, Facts, GatherOptions, snapshot::Rejections},
    plan::{self, ObserveOptions, PlanError, goal::Goal, unfit::Examiner},
    rebalance::{self, Clock, Request, journal::Journal, now_s},
    request::request_failed,
};
use std::collections::BTreeMap;
use stead_incus::{
    Scope,
    requests::instances::Detail,
    types::{Instance, Member},
};
use stead_placement::snapshot::MemberName;

/// Plans the evacuation of `member`.
pub async fn plan_evacuation(
    request: Request<'_>,
    member: &MemberName,
    clock: Clock<'_>,
    on_wait: &dyn Fn(String),
) -> Result<Evacuation, EvacuationError> {
    let client = request.client;
    let listed = get_member(client, member).await?;
    if listed.status == "Offline" {
        return Err(EvacuationError::Offline(member.clone()));
    }
    let planner = Planner::new(request, clock, on_wait).await?;
    for _ in 0..MAX_ROUNDS {
        let facts = planner.observe().await?;
        if let Some(evacuation) =
            planner.drain(&Examiner::new(client, request.shell, &facts), &listed).await?
        {
            // Measuring the instances can take long, and the caller may stop some of them next.
            let instances = client.list_instances(Scope::AllProjects, Detail::Settings, None).await;
            let instances = instances.map_err(request_failed("check the instances' services"))?;
            return Ok(planner.with_groups(evacuation, &instances).await);
        }
        on_wait(format!("waiting for {member}, which is offline"));
        wait_until_online(client, member).await?;
    }
    Err(EvacuationError::Offline(member.clone()))
}

/// Like [`plan_evacuation`], but returns `None` if the member is offline.
pub(crate) async fn plan_unless_offline(
    request: Request<'_>,
    member: &MemberName,
    clock: Clock<'_>,
) -> Result<Option<Evacuation>, EvacuationError> {
    match Box::pin(plan_evacuation(request, member, clock, &|_| {})).await {
        Err(EvacuationError::Offline(_)) => Ok(None),
        planned => planned.map(Some),
    }
}

/// Plans the evacuation of each member that is not offline, all from one observation of the cluster.
pub(crate) async fn plan_each(
    request: Request<'_>,
    clock: Clock<'_>,
) -> Result<BTreeMap<MemberName, Evacuation>, EvacuationError> {
    let planner = Planner::new(request, clock, &|_| {}).await?;
    let facts = planner.observe().await?;
    facts.all_members().into_iter().try_for_each(check_record)?;
    let examiner = Examiner::new(request.client, request.shell, &facts);
    let mut evacuations = BTreeMap::new();
    for listed in facts.all_members().into_iter().filter(|listed| listed.status != "Offline") {
        let member = MemberName(listed.server_name.clone());
        let evacuation = match planner.drain(&examiner, listed).await? {
            Some(evacuation) => Some(planner.with_groups(evacuation, &facts.instances).await),
            None => plan_unless_offline(request, &member, clock).await?,
        };
        evacuations.extend(evacuation.map(|evacuation| (member, evacuation)));
    }
    Ok(evacuations)
}

struct Planner<'a> {
    request: Request<'a>,
    rejections: Rejections,
    on_wait: &'a dyn Fn(String),
}

impl<'a> Planner<'a> {
    async fn new(
        request: Request<'a>,
        clock: Clock<'_>,
        on_wait: &'a dyn Fn(String),
    ) -> Result<Self, EvacuationError> {
        rebalance::check_records(request.client).await?;
        let server =
            request.client.server_info().await.map_err(request_failed("get the server's information"))?;
        let journal = Journal::peek(request.journals, &server.environment.certificate_fingerprint)?;
        Ok(Self { request, rejections: journal.active_rejections(now_s(clock)), on_wait })
    }

    fn options(&self) -> ObserveOptions<'_> {
        let gather = GatherOptions { cache_dir: Some(self.request.journals), on_wait: self.on_wait };
        ObserveOptions { gather, shell: self.request.shell, rejections: &self.rejections }
    }

    async fn observe(&self) -> Result<Facts, PlanError> {
        let Request { client, policy, .. } = self.request;
        let facts = Box::pin(observe::gather(client, self.options().gather)).await?;
        Ok(Box::pin(plan::measure(client, facts, policy, self.options())).await)
    }

    /// Returns `None` if an online member did not respond. A plan moves nothing off such a member, so all its instances
    /// would count as unmovable.
    async fn drain(&self, examiner: &Examiner<'_>, listed: &Member) -> Result<Option<Evacuation>, PlanError> {
        let member = MemberName(listed.server_name.clone());
        let goal = Goal::Drain(member.clone());
        let planned =
            Box::pin(plan::for_measured(examiner, self.request.policy, &goal, self.options())).await?;
        let is_silent = listed.status == "Online" && finds_offline(&planned.plan, &member);
        Ok((!is_silent).then(|| Evacuation::from_plan(&member, &planned)))
    }

    async fn with_groups(&self, evacuation: Evacuation, all: &[Instance]) -> Evacuation {
        let restarts = evacuation.restarts();
        let is_affected = |i: &Instance| i.location == evacuation.member.0 || restarts.contains(&id_of(i));
        let groups = Box::pin(self.request.outages().groups(self.request.client, all, is_affected)).await;
        Evacuation { groups, ..evacuation }
    }
}
