//! Reads a service's `privileged`, `cap_add`, `cap_drop` and `security_opt`.

use super::entry::{Entry, Result};
use stead_spec::privileges::{Capabilities, Privileges};

pub(super) fn read(service: &Entry<'_>) -> Result<Privileges> {
    let mut privileges = Privileges {
        capabilities: Capabilities::adjusted(
            capabilities(service, "cap_add")?,
            capabilities(service, "cap_drop")?,
        ),
        has_seccomp_filter: true,
        no_new_privileges: false,
    };
    for option in service.items("security_opt")? {
        let text = option.text()?;
        match text.split_once([':', '=']).unwrap_or((&text, "true")) {
            ("no-new-privileges", value @ ("true" | "false")) => {
                privileges.no_new_privileges = value == "true"
            }
            ("seccomp", value @ ("unconfined" | "builtin")) => {
                privileges.has_seccomp_filter = value == "builtin"
            }
            // A service has neither a profile nor a label.
            ("apparmor", "unconfined") | ("label", _) => {}
            _ => option.refuse(&format!("the security option {text:?}")),
        }
    }
    if service.read("privileged", Entry::flag)? == Some(true) {
        return Ok(Privileges {
            no_new_privileges: privileges.no_new_privileges,
            ..Privileges::UNRESTRICTED
        });
    }
    Ok(privileges)
}

fn capabilities(service: &Entry<'_>, key: &str) -> Result<Capabilities> {
    let mut set = Capabilities::default();
    for item in service.items(key)? {
        set.0 |= item.convert("ALL or a capability, such as NET_ADMIN", Capabilities::named)?.0;
    }
    Ok(set)
}
