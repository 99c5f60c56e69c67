//! `bizra open` and `bizra keys invite`: one-time links that sign in to the web UI.

use std::io::IsTerminal;
use std::path::Path;
use std::process::{Command, Stdio};

use bizra_api::ledger::SignInLink;
use bizra_os::private_file;
use bizra_terminal::error::CliError;
use bizra_terminal::printable;
use serde_json::json;

use crate::client::NodeConnectionOptions;
use crate::commands::CommandOutputStreams;
use crate::ledger::{explain_keyless_access, find_account};
use crate::target::running_node_address;

/// Name of the file in the data directory through which `bizra open` passes the link to the browser.
const REDIRECT_FILE: &str = "open.html";

/// Width of the light border that scanners need around a QR code, in modules (ISO/IEC 18004).
const QUIET_ZONE: usize = 4;

/// Prints the owner's sign-in link, and on a desktop opens it in the browser.
pub(super) async fn open(
    target: &NodeConnectionOptions,
    output: &mut CommandOutputStreams<'_>,
) -> Result<u8, CliError> {
    let client = target.client()?;
    let request = json!({ "url": client.base_url() + "/" });
    let response = client.post(&["sign-in", "link"], &request).await?;
    let SignInLink { link, .. } = client.parse(&response)?;
    if !output.is_json {
        writeln!(output.errors, "This link signs you in as the owner, once, within 15 minutes.")?;
        // Only a link to the node itself is passed to another program.
        if std::io::stdout().is_terminal()
            && link.starts_with(&(client.base_url() + "/#"))
            && let Ok(config) = target.config()
        {
            open_in_browser(&link, &config.node.data_dir);
        }
    }
    output.print(&response, |_| printable::escape_line(&link) + "\n")
}

/// Failures are ignored, because the link is printed too.
fn open_in_browser(link: &str, data_dir: &Path) {
    let has_display =
        ["DISPLAY", "WAYLAND_DISPLAY"].iter().any(|it| std::env::var_os(it).is_some());
    let program = match cfg!(target_os = "macos") {
        true => "open",
        false if has_display => "xdg-open",
        false => return,
    };
    // Other users can read a program's arguments, so the browser gets a private file that redirects to the link.
    let link = link.replace('&', "&amp;").replace('"', "&quot;");
    let page = format!("<!doctype html><meta http-equiv=\"refresh\" content=\"0;url={link}\">");
    if private_file::write(data_dir, REDIRECT_FILE, page.as_bytes()).is_err() {
        return;
    }
    let mut command = Command::new(program);
    command
        .arg(data_dir.join(REDIRECT_FILE))
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null());
    drop(command.spawn());
}

/// Prints an invitation to the account or key `name`, on a terminal also as a QR code.
pub(super) async fn invite(
    name: &str,
    link_url: Option<String>,
    target: &NodeConnectionOptions,
    output: &mut CommandOutputStreams<'_>,
) -> Result<u8, CliError> {
    let client = target.client()?;
    let network_url = || {
        let data_dir = target.config().ok().filter(|_| target.url.is_none())?.node.data_dir;
        running_node_address(&data_dir).ok()??.network_url
    };
    let url = link_url.or_else(network_url).unwrap_or_else(|| client.base_url());
    let url = format!("{}/", url.trim_end_matches('/'));
    let account = name.split(':').next().unwrap_or_default();
    let is_new_account = matches!(find_account(&client, account).await, Err(CliError::Usage(_)));
    let response = client.post(&["keys", name, "invite"], &json!({ "url": url })).await?;
    explain_keyless_access(&response, &client, output).await?;
    if is_new_account {
        writeln!(output.errors, "Created the account {account}, without limits.")?;
    }
    let SignInLink { link, qr, .. } = client.parse(&response)?;
    if ["://127.", "://localhost", "://[::1]"].iter().any(|it| url.contains(it)) {
        writeln!(
            output.errors,
            "This link only works on this machine. For other devices, start the node with --lan, or give your proxy's address with --link-url."
        )?;
    }
    if !output.is_json {
        if std::io::stderr().is_terminal() {
            write!(output.errors, "{}", format_qr_code(&qr))?;
        }
        writeln!(
            output.errors,
            "This link signs one device in as {name}, with all of that account's data, within 7 days."
        )?;
    }
    output.print(&response, |_| printable::escape_line(&link) + "\n")
}

/// Draws rows of `0` (light) and `1` (dark), two per line, black on white whatever the terminal's theme.
fn format_qr_code(rows: &[String]) -> String {
    let is_dark = |x: usize, y: usize| {
        let row = y.checked_sub(QUIET_ZONE).and_then(|y| rows.get(y));
        row.zip(x.checked_sub(QUIET_ZONE))
            .is_some_and(|(row, x)| row.as_bytes().get(x) == Some(&b'1'))
    };
    let size = rows.len() + 2 * QUIET_ZONE;
    let line = |y: usize| {
        let cells = (0..size).map(|x| match (is_dark(x, y), is_dark(x, y + 1)) {
            (true, true) => '\u{2588}',  // Full block.
            (true, false) => '\u{2580}', // Upper half block.
            (false, true) => '\u{2584}', // Lower half block.
            (false, false) => ' ',
        });
        format!("\x1b[30;107m{}\x1b[0m\n", cells.collect::<String>())
    };
    (0..size).step_by(2).map(line).collect()
}
