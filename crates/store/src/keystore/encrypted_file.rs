//! Files of a backup, encrypted with a passphrase.
//!
//! The first line is a random key encrypted with the passphrase, of type `bizra-backup-key`. Chunks of 64 KiB follow,
//! the last one shorter, in the STREAM construction over XChaCha20-Poly1305 (Hoang et al., CRYPTO 2015). The nonce
//! prefix is zero, since each file has its own key.

use std::io::{self, BufRead, BufReader, Read, Write};

use aead_stream::{DecryptorBE32, EncryptorBE32};
use bizra_domain::passphrase::Passphrase;
use serde_json::Map;

use super::FILE_BYTES_MAX;
use super::cipher::{CipherKey, TAG_BYTES};
use super::key_file::{self, KeyFileError, KeyFileKind};

const CHUNK_BYTES: usize = 64 << 10;

/// Encrypts everything read from `from` with `passphrase`, and writes it to `to`.
///
/// # Errors
/// I/O errors, out of memory, or RNG failure.
pub fn encrypt(mut from: impl Read, mut to: impl Write, passphrase: &Passphrase) -> io::Result<()> {
    let key = CipherKey::random().map_err(io::Error::other)?;
    to.write_all(
        &key_file::encrypt_key_file(KeyFileKind::Backup, Map::new(), key.as_bytes(), passphrase)
            .map_err(io::Error::other)?,
    )?;
    let mut stream = EncryptorBE32::from_aead(key.cipher(), &Default::default());
    let too_large = |_| io::Error::from(io::ErrorKind::FileTooLarge);
    loop {
        let chunk = read_chunk(&mut from, CHUNK_BYTES)?;
        if chunk.len() < CHUNK_BYTES {
            return to.write_all(&stream.encrypt_last(chunk.as_slice()).map_err(too_large)?);
        }
        to.write_all(&stream.encrypt_next(chunk.as_slice()).map_err(too_large)?)?;
    }
}

/// Decrypts the output of [`encrypt`]. After an error, any data written to `to` must be discarded.
///
/// # Errors
/// I/O errors, a wrong passphrase, or a modified or truncated file.
pub fn decrypt(from: impl Read, mut to: impl Write, passphrase: &Passphrase) -> io::Result<()> {
    let (mut from, mut header) = (BufReader::new(from), Vec::new());
    from.by_ref().take(FILE_BYTES_MAX as u64).read_until(b'\n', &mut header)?;
    let key = key_file::decrypt_key_file(KeyFileKind::Backup, &header, passphrase)
        .map_err(io::Error::other)?;
    let mut stream =
        DecryptorBE32::from_aead(CipherKey::from_bytes(key.secret).cipher(), &Default::default());
    let damaged = |_| io::Error::other(KeyFileError::Damaged);
    loop {
        let chunk = read_chunk(&mut from, CHUNK_BYTES + TAG_BYTES)?;
        if chunk.len() < CHUNK_BYTES + TAG_BYTES {
            return to.write_all(&stream.decrypt_last(chunk.as_slice()).map_err(damaged)?);
        }
        to.write_all(&stream.decrypt_next(chunk.as_slice()).map_err(damaged)?)?;
    }
}

fn read_chunk(from: &mut impl Read, bytes: usize) -> io::Result<Vec<u8>> {
    let mut chunk = Vec::with_capacity(bytes);
    from.take(bytes as u64).read_to_end(&mut chunk)?;
    Ok(chunk)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decryption_requires_the_complete_file_and_the_right_passphrase() {
        let [right, wrong] = ["correct horse", "battery staple"]
            .map(|it| Passphrase::new(it.to_owned().into()).unwrap());
        let (plain, mut file) = (vec![b'x'; 2 * CHUNK_BYTES], Vec::new());
        encrypt(plain.as_slice(), &mut file, &right).unwrap();
        assert!(!file.windows(16).any(|it| it == &plain[..16]));
        let try_decrypt = |file: &[u8], passphrase| {
            let mut plain = Vec::new();
            decrypt(file, &mut plain, passphrase).map(|()| plain).map_err(|error| error.to_string())
        };
        assert_eq!(try_decrypt(&file, &right), Ok(plain));
        assert_eq!(try_decrypt(&file, &wrong), Err(KeyFileError::WrongPassphrase.to_string()));
        // Truncated exactly at a chunk boundary.
        assert_eq!(
            try_decrypt(&file[..file.len() - TAG_BYTES], &right),
            Err(KeyFileError::Damaged.to_string())
        );
    }
}
