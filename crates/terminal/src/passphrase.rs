//! Reads passphrases from a private file or a terminal prompt. Never from arguments or environment variables, which
//! other processes can see.

use std::io::{IsTerminal, Write};
use std::path::Path;

use bizra_domain::passphrase::{BYTES_MAX, Passphrase};
use bizra_store::keystore::{Keystore, KeystoreError};
use bizra_store::passphrase_file;
use rustix::termios::{
    LocalModes, OptionalActions, SpecialCodeIndex, Termios, tcgetattr, tcsetattr,
};
use zeroize::{Zeroize, Zeroizing};

use crate::error::CliError;

/// Byte that the terminal sends for Control-C.
const INTERRUPT: u8 = 0x03;
/// Byte that a terminal sends for Ctrl-D (end of input).
const END_OF_INPUT: u8 = 0x04;
/// Control-H, which some terminals send for backspace.
const BACKSPACE: u8 = 0x08;
/// Control-U, which erases the typed line.
const ERASE_LINE: u8 = 0x15;
/// ASCII DEL, which many terminals send for backspace.
const DELETE: u8 = 0x7f;

/// Prompts for the keystore's passphrase if the keystore is encrypted, no passphrase file is configured, and standard
/// input is a terminal.
///
/// # Errors
/// When the keystore cannot be inspected, or the input is not a valid passphrase.
pub fn prompt_for_keystore_passphrase(
    node: &bizra_config::NodeConfig,
) -> Result<Option<Passphrase>, CliError> {
    if node.passphrase_file.is_some() || !std::io::stdin().is_terminal() {
        return Ok(None);
    }
    if !Keystore::new(&node.data_dir).is_encrypted()? {
        return Ok(None);
    }
    prompt_for_passphrase("keystore passphrase").map(Some)
}

/// Unlocks a keystore if it is encrypted, with the passphrase from `file` or a prompt.
///
/// # Errors
/// When there is no passphrase, or it is wrong.
pub fn unlock(keystore: &Keystore, file: Option<&Path>) -> Result<(), CliError> {
    if !keystore.is_encrypted()? {
        return Ok(());
    }
    let passphrase = match file {
        Some(file) => passphrase_file::read(file)?,
        None if std::io::stdin().is_terminal() => prompt_for_passphrase("keystore passphrase")?,
        // Fails with the keystore's own error, which says what to do.
        None => return Ok(keystore.read_identities().map(drop)?),
    };
    Ok(keystore.unlock(&passphrase)?)
}

/// Reads an existing passphrase from `file`, or prompts for it with the label `label`.
///
/// # Errors
/// When there is neither a file nor a terminal; `usage_hint` tells the user how to specify a file.
pub fn read_existing_passphrase(
    file: Option<&Path>,
    label: &str,
    usage_hint: &str,
) -> Result<Passphrase, CliError> {
    match file {
        Some(file) => Ok(passphrase_file::read(file)?),
        None if std::io::stdin().is_terminal() => prompt_for_passphrase(label),
        None => Err(CliError::Usage(format!("missing {label}: {usage_hint}"))),
    }
}

/// Like [`read_existing_passphrase`], for a new passphrase: a typed one must be entered twice.
///
/// # Errors
/// As [`read_existing_passphrase`], and when the two entries differ.
pub fn read_new_passphrase(
    file: Option<&Path>,
    prompt: &str,
    usage_hint: &str,
) -> Result<Passphrase, CliError> {
    let first = read_existing_passphrase(file, prompt, usage_hint)?;
    if file.is_none()
        && prompt_for_passphrase("repeat the passphrase")?.as_bytes() != first.as_bytes()
    {
        return Err(CliError::Usage("the two passphrases differ".to_owned()));
    }
    Ok(first)
}

fn prompt_for_passphrase(prompt: &str) -> Result<Passphrase, CliError> {
    Passphrase::new(prompt_for_secret(prompt)?).map_err(|error| CliError::Usage(error.to_string()))
}

/// Prompts for one line on the terminal, without echo.
///
/// # Errors
/// If the terminal cannot be used, or the line is not UTF-8.
pub fn prompt_for_secret(prompt: &str) -> Result<Zeroizing<String>, CliError> {
    let line = {
        // Disable echo before prompting, or input that arrives at once would be echoed or discarded.
        let _no_echo = NoEchoGuard::start().map_err(std::io::Error::from)?;
        write!(std::io::stderr(), "{prompt}: ")?;
        read_line()
    };
    // The typed newline was not echoed either.
    writeln!(std::io::stderr())?;
    let text = String::from_utf8(std::mem::take(&mut *line?));
    let text = text.map_err(|error| {
        drop(Zeroizing::new(error.into_bytes()));
        CliError::Usage("the passphrase must be valid UTF-8".to_owned())
    })?;
    Ok(Zeroizing::new(text))
}

/// Reads one line unbuffered, so that no buffer keeps a copy. Handles the editing keys itself, since the terminal is in
/// non-canonical mode.
fn read_line() -> Result<Zeroizing<Vec<u8>>, CliError> {
    let mut line = Zeroizing::new(Vec::with_capacity(BYTES_MAX + 1));
    let mut byte = [0];
    loop {
        let count = match rustix::io::read(std::io::stdin(), &mut byte) {
            Err(rustix::io::Errno::INTR) => continue,
            result => result.map_err(std::io::Error::from)?,
        };
        match byte[0] {
            _ if count == 0 => return Ok(line),
            b'\r' | b'\n' | END_OF_INPUT => return Ok(line),
            INTERRUPT => return Err(std::io::Error::from(std::io::ErrorKind::Interrupted).into()),
            BACKSPACE | DELETE => {
                // Remove a whole UTF-8 character: its continuation bytes and its lead byte.
                while line.pop().is_some_and(|last| last & 0xc0 == 0x80) {}
            }
            ERASE_LINE => line.zeroize(),
            // One byte over the limit is enough to reject it.
            other if line.len() <= BYTES_MAX => line.push(other),
            _ => {}
        }
    }
}

/// Guard that disables terminal echo until dropped.
struct NoEchoGuard(Termios);

impl NoEchoGuard {
    fn start() -> Result<Self, rustix::io::Errno> {
        let original = tcgetattr(std::io::stdin())?;
        let mut no_echo = original.clone();
        // ISIG is off too: an interrupt would end the process without restoring the terminal.
        no_echo.local_modes.remove(LocalModes::ECHO | LocalModes::ICANON | LocalModes::ISIG);
        no_echo.special_codes[SpecialCodeIndex::VMIN] = 1;
        no_echo.special_codes[SpecialCodeIndex::VTIME] = 0;
        tcsetattr(std::io::stdin(), OptionalActions::Flush, &no_echo)?;
        Ok(Self(original))
    }
}

impl Drop for NoEchoGuard {
    fn drop(&mut self) {
        // Nothing is left to do if the terminal is gone.
        let _ = tcsetattr(std::io::stdin(), OptionalActions::Now, &self.0);
    }
}

impl From<KeystoreError> for CliError {
    fn from(error: KeystoreError) -> Self {
        Self::Keystore(Box::new(error))
    }
}
