//! A VM that a test controls with `onevm`.

use super::{
    TIMEOUT,
    cloud::{Cloud, Storage},
};
use crate::one::host::Host;
use serde_json::Value;
use std::{cell::Cell, thread};
use stead_testkit::wait::within;

pub struct Vm<'c> {
    pub cloud: &'c Cloud<'c>,
    pub id: String,
    name: String,
    storage: Storage,
    /// The host on which the VM is expected.
    host: Cell<&'c Host<'c>>,
}

impl<'c> Vm<'c> {
    /// Has the scheduler deploy a template on the first host.
    pub fn schedule(cloud: &'c Cloud<'c>, template: &str) -> Self {
        let template = format!("{template}\nSCHED_REQUIREMENTS = \"ID = 0\"");
        let vm = Self::created(cloud, &cloud.submit("onevm create", &template), Storage::Local);
        vm.await_status("runn");
        vm
    }

    /// Boots busybox on the first host.
    pub fn busybox(cloud: &'c Cloud<'c>, storage: Storage) -> Self {
        let create =
            format!("onevm create --hold --cpu 0.1 --memory 64 --nic lan --disk {}", storage.image());
        let vm = Self::created(cloud, &cloud.sh(&create), storage);
        vm.deploy(0);
        vm.await_boots(1);
        vm
    }

    fn created(cloud: &'c Cloud<'c>, output: &str, storage: Storage) -> Self {
        let id = output.trim().strip_prefix("ID: ").unwrap().to_owned();
        let name = cloud.show("onevm", &id)["NAME"].as_str().unwrap().to_owned();
        Self { cloud, id, name, storage, host: Cell::new(&cloud.hosts[0]) }
    }

    pub fn instance(&self) -> String {
        format!("one-{}", self.id)
    }

    pub fn host(&self) -> &'c Host<'c> {
        self.host.get()
    }

    /// Returns the attribute at a JSON pointer, or an empty string.
    pub fn attribute(&self, pointer: &str) -> String {
        let vm = self.cloud.show("onevm", &self.id);
        vm.pointer(pointer).and_then(Value::as_str).unwrap_or_default().to_owned()
    }

    pub fn address(&self, nic: usize) -> String {
        self.attribute(&format!("/TEMPLATE/NIC/{nic}/IP"))
    }

    /// Runs an action with its arguments, and waits for the status. Most failed actions also end in that status, so
    /// this checks the VM's error too.
    #[track_caller]
    pub fn act(&self, action: &str, status: &str) {
        let (verb, arguments) = action.split_once(' ').unwrap_or((action, ""));
        self.cloud.sh(&format!("onevm {verb} {} {arguments}", self.id));
        self.await_status(status);
        assert_eq!(self.attribute("/USER_TEMPLATE/ERROR"), "", "{action}");
    }

    #[track_caller]
    pub fn deploy(&self, host: usize) {
        self.host.set(&self.cloud.hosts[host]);
        self.act(&format!("deploy {} {}", self.host().node, self.storage.system_datastore()), "runn");
    }

    #[track_caller]
    pub fn migrate(&self, host: usize, options: &str, status: &str) {
        let source = self.host.replace(&self.cloud.hosts[host]);
        self.act(&format!("migrate {} {options}", self.host().node), status);
        assert_ne!(source.status(&self.instance()), "RUNNING");
    }

    #[track_caller]
    pub fn await_status(&self, status: &str) {
        self.cloud.await_status("onevm", &self.name, status);
    }

    #[track_caller]
    pub fn inside(&self, command: &str) -> String {
        self.host().inside(&self.instance(), command)
    }

    /// Runs a command in the guest, which may be starting or stopping. Returns true if it succeeds.
    pub fn succeeds(&self, command: &str) -> bool {
        self.host().run(&["incus", "exec", &self.instance(), "--", "/bin/sh", "-c", command], "").code == 0
    }

    #[track_caller]
    pub fn await_inside(&self, command: &str) {
        within(TIMEOUT, &format!("`{command}` succeeds in the guest"), || self.succeeds(command));
    }

    /// Waits until busybox has booted this often from its disk.
    #[track_caller]
    pub fn await_boots(&self, count: usize) {
        self.await_inside(&format!("[ $(wc -l </var/boots) = {count} ]"));
    }

    /// Configures an address in busybox, and returns true if the peer on its bridge can ping it.
    pub fn answers_at(&self, address: &str) -> bool {
        self.inside(&format!(
            "ip link set eth0 up; ip addr flush dev eth0; ip addr add {address}/24 dev eth0"
        ));
        self.host().run(&["ip", "netns", "exec", "peer", "ping", "-c", "2", "-W", "2", address], "").code == 0
    }
}

impl Drop for Vm<'_> {
    fn drop(&mut self) {
        let id = &self.id;
        if thread::panicking() {
            let script =
                format!("tail -n 60 /var/log/one/{id}.log | cut -c -400; onevm recover --delete {id}");
            println!("{}", self.cloud.frontend.run(&["runuser", "-l", "oneadmin", "-c", &script], "").stdout);
            return;
        }
        self.cloud.sh(&format!("onevm terminate {id}"));
        self.await_status("done");
        assert_eq!(self.host().status(&self.instance()), "absent");
    }
}
