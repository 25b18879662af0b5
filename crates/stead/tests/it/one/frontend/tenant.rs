//! Tests what an ordinary user's template can get under OpenNebula's default restrictions.

use super::{
    TIMEOUT,
    cloud::{Cloud, Storage},
    guide_block,
};
use stead_testkit::wait::within;

const REMOTE_LXDRC: &str = "/var/lib/one/remotes/etc/vmm/incus/lxdrc";

pub fn privileges(cloud: &Cloud<'_>) {
    let image = Storage::Local.image();
    cloud.sh(&format!("oneuser create tenant secret && oneimage chmod {image} 644"));
    let template = format!(
        "NAME = wants-root\nCPU = 0.1\nMEMORY = 64\nDISK = [ IMAGE = {image}, IMAGE_UNAME = oneadmin ]\n\
         LXD_SECURITY_PRIVILEGED = true"
    );
    let created = cloud.submit("onevm create --hold --user tenant --password secret", &template);
    let id = created.trim().strip_prefix("ID: ").unwrap();
    let (host, instance) = (&cloud.hosts[0], format!("one-{id}"));
    cloud.sh(&format!("onevm deploy {id} {} {}", host.node, Storage::Local.system_datastore()));
    within(TIMEOUT, "the deploy is refused", || {
        cloud.show("onevm", id)["USER_TEMPLATE"]["ERROR"].to_string().contains(":privileged:")
    });
    assert_eq!(host.status(&instance), "absent");

    cloud.sh(&format!("cp {REMOTE_LXDRC} lxdrc.default"));
    cloud.submit(&format!("cat >>{REMOTE_LXDRC}"), guide_block(":allow:"));
    cloud.sh(&format!("onehost sync --force && onevm recover --retry {id}"));
    within(TIMEOUT, "the VM runs", || cloud.show("onevm", id)["LCM_STATE"] == "3");
    assert_eq!(host.setting(&instance, "security.privileged"), "true");
    cloud.sh(&format!("mv lxdrc.default {REMOTE_LXDRC} && onehost sync --force && onevm terminate {id}"));
    cloud.await_status("onevm", "wants-root", "done");
}
