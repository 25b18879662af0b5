//! Notifies a user, once for each state directory, that systemd will stop their clusters and machines at logout.

use crate::cli::App;
use std::fs::File;
use stead_machine::supervise::{LogoutRisk, logout_risk};

/// An empty file in the user's state directory that records that the note has been printed.
const MARKER: &str = "logout-note-shown";

/// Call this after starting something that is meant to outlive the command.
pub fn print_once(app: &App) {
    let marker = app.host.user_dir.join(MARKER);
    if app.context.is_root || marker.exists() {
        return;
    }
    let note = match logout_risk() {
        None => return,
        Some(LogoutRisk::NoLingering { uid }) => format!(
            "systemd stops your clusters and machines when your last login session ends. To keep them running, \
             run `sudo loginctl enable-linger {uid}`"
        ),
        Some(LogoutRisk::NoUserBus { uid }) => format!(
            "your systemd user manager is unreachable, so your clusters and machines stop with the login session \
             or service that started them. To keep them running, install dbus-user-session, run \
             `sudo loginctl enable-linger {uid}`, and restart them"
        ),
    };
    app.output.print_err(format_args!("note: {note}"));
    // Without the marker, the note is only printed again.
    let _ = File::create(marker);
}
