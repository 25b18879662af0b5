//! Restarts nodes into another image, and back.

use super::{Active, Context, Runner};
use crate::run::nodes;
use stead_cluster::{Events, up};
use stead_core::{ImageName, NodeName};
use stead_operations::support;
use stead_os::chain;

impl Runner<'_> {
    pub(super) async fn start_image(&mut self, index: usize, nodes: Vec<NodeName>, image: &ImageName) {
        let context = self.context;
        let start_us = context.journal.now_us();
        if let Err(reason) = self.change_image(&nodes, image, &format!("fault-{index}")).await {
            if !nodes::has_failing_service(context.shell, &nodes).await {
                return context.not_applied(&[index], &reason);
            }
            // The check `restarts` fails too, unless the old image returns.
            context.journal.shortfall(format!("a service does not start in image {image}: {reason}"));
        }
        let names = Vec::from_iter(nodes.iter().map(NodeName::as_str)).join(", ");
        context.record(
            index,
            format!("{names}: restarted into image {image}"),
            Vec::new(),
            start_us..context.journal.now_us(),
        );
        if context.schedule.faults[index].lasts.is_some() {
            self.active.insert(index, Active::Image(nodes));
        }
    }

    pub(super) async fn end_image(&mut self, index: usize, nodes: &[NodeName]) {
        let context = self.context;
        let image = &context.shell.experiment.cluster.spec.image;
        if let Err(reason) = self.change_image(nodes, image, &format!("end-{index}")).await {
            context.journal.problem(format!("a node did not return to image {image}: {reason}"));
        }
        context.record_end(index);
    }

    /// `occasion` names the directory for the logs that the nodes are about to lose.
    async fn change_image(
        &mut self,
        nodes: &[NodeName],
        image: &ImageName,
        occasion: &str,
    ) -> Result<(), String> {
        let Context { shell, journal, .. } = self.context;
        let bundle = Box::pin(support::collect(shell.host, Some(&shell.cluster), &Events::none())).await;
        for node in nodes {
            let prefix = format!("nodes/{node}/");
            let logs = bundle.unredacted_files().filter_map(|(name, text)| {
                let name = name
                    .strip_prefix(&prefix)
                    .filter(|name| name.ends_with(".log") && !name.starts_with("before-"))?;
                Some((format!("{prefix}until-{occasion}/{name}"), text.to_owned()))
            });
            journal.saved_logs.borrow_mut().extend(logs);
            self.restarted.insert(node.clone());
        }
        let changed = journal.with_warnings(async |events| {
            up::reimage_together(shell.host, &shell.cluster, nodes, image.clone(), events).await
        });
        changed.await.map_err(|e| chain(&e))
    }
}
