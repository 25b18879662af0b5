//! Measures the OpenNebula driver's own overhead when monitoring 500 instances, using the in-memory engine.

use crate::bench::{
    Bench,
    measure::{repeated, seconds},
    row::Row,
};
use anyhow::{Context, Result, ensure};
use stead_incus::{Dialect, Endpoint, requests::instances::NewInstance};
use stead_one::{
    Context as Caller,
    lxdrc::Lxdrc,
    monitor::{Probe, probe},
};
use stead_testkit::{
    counters,
    fake::{Fake, Usage},
};

/// The maximum ratio of one probe run to listing the instances. OpenNebula's daemon polls its hosts every few seconds.
const GOAL: f64 = 10.0;
const INSTANCES: usize = 500;

pub fn run(bench: &Bench) -> Result<Vec<Row>> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let _guard = runtime.enter();
    let fake = Fake::server(Dialect::Incus).start();
    let run = tempfile::tempdir().context("cannot create a temporary directory")?;
    let sys = run.path().join("sys");
    for id in 0..INSTANCES {
        let (name, interface) = (format!("one-{id}"), format!("one-{id}-0"));
        counters::write(&sys, &name, &interface, 1000, 64).context("cannot write counters")?;
        let config = [("volatile.eth0.host_name".to_owned(), interface)].into();
        let new = NewInstance { name, config, ..NewInstance::default() };
        fake.put_instance("default", "none", &new, true, Usage::default());
    }
    let Endpoint::Unix(socket) = fake.endpoint() else { return Ok(Vec::new()) };
    let caller = Caller {
        script_path: Some("/var/tmp/one/im/incus-probes.d/vm/monitor/x".into()),
        program: "stead".into(),
        run: run.path().to_owned(),
        sys,
        user: None,
        ssh_agent: None,
    };
    let rc = Lxdrc { socket: Some(socket), ..Lxdrc::default() };
    let run_probe = || {
        let output = runtime.block_on(probe(Probe::Monitor, &caller, &rc))?;
        ensure!(
            output.lines().count() == INSTANCES,
            "the probe reported {} instances",
            output.lines().count()
        );
        Ok(())
    };
    // Warm up. The first call has no saved CPU reading, so it has to take two readings.
    run_probe()?;
    std::thread::sleep(std::time::Duration::from_millis(200));
    let measured = repeated(bench.runs, || {
        std::thread::sleep(std::time::Duration::from_millis(200));
        seconds(run_probe)
    })?;
    let floor = repeated(bench.runs, || seconds(|| Ok(runtime.block_on(fake.client().instances())?)))?;
    Ok(vec![Row::against("OpenNebula probe of 500 instances", "s", measured, floor, GOAL)])
}
