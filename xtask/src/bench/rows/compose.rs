//! Measures `stead up` of a compose project against `docker compose up --wait`, with an engine of its own.

use crate::bench::{
    Bench,
    measure::{interleaved, output, seconds},
    row::{Bounds, Row},
};
use anyhow::{Context, Result, ensure};
use std::{
    fs,
    io::{BufRead, BufReader},
    path::Path,
    process::{Command, Stdio},
};

const SERVICES: usize = 10;
const UP: Bounds = Bounds::limit(0.5);
const RECIPE: &str = r#"
name: bench-compose
kind: container
base: {debian: {suite: trixie, packages: [busybox-static]}}
container: {names: ["localhost/bench-compose:1"], command: [busybox, httpd, -f]}
"#;
/// Loads the image, says where Compose is, and keeps the engine until its input ends.
const SERVE: &str = r#"docker load --quiet --input "$0" >&2 && command -v docker-compose && cat"#;

pub fn run(bench: &Bench) -> Result<Vec<Row>> {
    let (project, engine) = (tempfile::tempdir()?, tempfile::tempdir()?);
    let [recipe, file] = ["image.yaml", "compose.yaml"].map(|name| project.path().join(name));
    let service = "{image: 'localhost/bench-compose:1', pull_policy: never, init: true}";
    let services = String::from_iter((0..SERVICES).map(|number| format!("  web{number}: {service}\n")));
    fs::write(&file, format!("name: bench-compose\nservices:\n{services}"))?;
    fs::write(&recipe, RECIPE)?;
    output(bench.stead(["image", "build"]).arg(&recipe))?;
    let (_, archive) = bench.artifacts("bench-compose")?.pop().context("the image has no archive")?;

    let mut daemon = Command::new(bench.root.join("tools/own-docker.sh"));
    daemon.arg(engine.path()).args(["sh", "-c", SERVE]).arg(archive);
    let mut daemon = daemon.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
    let mut program = String::new();
    BufReader::new(daemon.stdout.take().context("no output")?).read_line(&mut program)?;
    let measured = measure(bench, program.trim(), engine.path(), &file);
    drop(daemon.stdin.take());
    ensure!(daemon.wait()?.success(), "Docker's engine did not start");
    let (own, docker) = measured?;
    Ok(vec![Row::against("up of 10 compose services, against Docker", "s", own, docker, UP)])
}

fn measure(bench: &Bench, compose: &str, engine: &Path, file: &Path) -> Result<(f64, f64)> {
    let docker = |arguments: &[&str]| {
        let mut command = Command::new(compose);
        command.env("DOCKER_HOST", format!("unix://{}/sock", engine.display())).env("DOCKER_CONFIG", engine);
        output(command.arg("--file").arg(file).args(arguments))
    };
    let of_stead = || {
        let up = seconds(|| output(bench.stead(["up"]).arg(file)));
        output(bench.stead(["down", "--volumes"]).arg(file))?;
        up
    };
    let of_docker = || {
        let up = seconds(|| docker(&["up", "--wait"]));
        docker(&["down"])?;
        up
    };
    // Like the engine's `load`, the first start converts the image.
    of_stead()?;
    interleaved(bench.runs, of_stead, of_docker)
}
