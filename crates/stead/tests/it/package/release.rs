//! Runs the steps of the release workflow that need no network.

use crate::common::{decode_output, helm};
use std::process::Command;
use stead::version::NUMBER;
use stead_testkit::{released::checkout, root::succeed, stead_test};

fn release(arguments: &[&str]) -> Command {
    let mut command = Command::new(checkout().join("tools/release.sh"));
    command.args(arguments);
    command
}

#[stead_test(files)]
fn the_tag_must_name_the_version() {
    succeed(&mut release(&["check", &format!("v{NUMBER}")]));
    let refused = decode_output(release(&["check", "v0.0.0"]).output().unwrap());
    assert!(refused.code == 2 && refused.stderr.contains(NUMBER), "{refused:?}");
}

#[stead_test(files, inputs("helm"))]
fn the_released_chart_uses_the_released_image() {
    let (helm, out) = (helm(), tempfile::tempdir().unwrap());
    succeed(release(&["chart", "registry.example/stead"]).arg(out.path()).env("HELM", &helm));
    let chart = out.path().join(format!("stead-{NUMBER}.tgz"));
    let rendered = succeed(Command::new(&helm).arg("template").arg(chart).env("KUBECONFIG", "/dev/null"));
    assert!(rendered.contains(&format!("image: \"registry.example/stead/pod:{NUMBER}\"")), "{rendered}");
    assert!(!rendered.contains("localhost/stead-pod"), "{rendered}");
}
