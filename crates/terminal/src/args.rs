//! Command line of `bizra-api`, and parsers shared with `bizra`.

use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use bizra_config::{CliConfigOverrides, LogFormat, parse_host};
use clap::{Parser, ValueEnum};

const EXAMPLES: &str = "\
Examples:
  bizra serve                                   serve the installed models on 127.0.0.1:3001
  bizra serve --model smollm2-135m-instruct     download and serve a small catalogue model
  bizra serve --model hf.co/OWNER/REPO[:QUANT]  the same for any model on Hugging Face
  bizra serve --model my-model.gguf             serve a GGUF model of your own
  bizra serve --lan                             also serve the local network, with TLS and API keys
  bizra serve --port 0 --data-dir /tmp/node     a second node: own data, any free port

bizra serve and bizra-api are the same server, and take the same options.

Every key of config/node.toml can also be set as BIZRA_SECTION__KEY, for example
BIZRA_SUPERVISOR__MAX_RESTARTS=10. Flags override variables, which override the file.

Exit codes: 0 clean shutdown, 1 failure, 2 invalid usage or configuration.";

/// Subcommand that the CLI passes to `bizra-api` to extract the question (the model's input) from an API request body on
/// standard input, instead of starting a node.
pub const PARSE_REQUEST_ARGUMENT: &str = "parse-request";

/// Runs a self-hosted AI node that answers prompts and signs a verifiable record of each answer.
#[derive(Debug, Parser)]
#[command(name = "bizra-api", version, after_help = EXAMPLES)]
pub struct NodeArgs {
    /// Share the node with the local network, over TLS with a self-signed certificate; other machines need an API key.
    /// Listens on all addresses, unless --host is one that is not loopback
    #[arg(long, conflicts_with = "insecure")]
    lan: bool,
    /// Address to listen on [default: 127.0.0.1]
    #[arg(long, value_name = "ADDRESS", value_parser = parse_host)]
    host: Option<IpAddr>,
    /// Port to listen on; 0 lets the system choose [default: 3001]
    #[arg(long)]
    port: Option<u16>,
    /// TLS certificate chain (PEM file)
    #[arg(long, value_name = "FILE", requires = "tls_key")]
    tls_cert: Option<PathBuf>,
    /// TLS private key (PEM file, not readable by other users)
    #[arg(long, value_name = "FILE", requires = "tls_cert")]
    tls_key: Option<PathBuf>,
    /// Serve other machines without TLS
    #[arg(long)]
    insecure: bool,
    /// Port for the other machines of a federation; opened by bizra invite or join [default: 7946]
    #[arg(long, value_name = "PORT")]
    gossip_port: Option<u16>,
    /// Directory for keys, the API token and the stores [default: ~/.bizra]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Configuration file, which must exist [default: node.toml in the data directory, if present]
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Model to run: a GGUF file, or a name in `bizra models list` [default: an installed model, otherwise the
    /// embedded demo model]
    #[arg(long, value_name = "FILE|NAME")]
    model: Option<PathBuf>,
    /// Download the model without asking if it is not installed
    #[arg(long)]
    yes: bool,
    /// Log format [default: text on a terminal, JSON elsewhere]
    #[arg(long, value_name = "FORMAT")]
    log_format: Option<LogFormatArg>,
}

/// Values of `--log-format`.
#[derive(Clone, Copy, Debug, ValueEnum)]
enum LogFormatArg {
    Text,
    Json,
}

impl NodeArgs {
    /// Whether a model may be downloaded without confirmation (`--yes`).
    pub fn assumes_yes(&self) -> bool {
        self.yes
    }

    /// Returns the path from `--config` and the configuration overrides.
    pub fn into_parts(self) -> (Option<PathBuf>, CliConfigOverrides) {
        let log_format = self.log_format.map(|format| match format {
            LogFormatArg::Text => LogFormat::Text,
            LogFormatArg::Json => LogFormat::Json,
        });
        let flags = CliConfigOverrides {
            host: self.host,
            lan: self.lan,
            port: self.port,
            tls_cert: self.tls_cert,
            tls_key: self.tls_key,
            insecure: self.insecure,
            gossip_port: self.gossip_port,
            data_dir: self.data_dir,
            model: self.model,
            log_format,
        };
        (self.config, flags)
    }
}

/// Returns the environment variables as strings. Skips names that are not UTF-8. Invalid UTF-8 in a value becomes
/// U+FFFD, which configuration loading rejects.
pub fn env_vars_lossy() -> impl Iterator<Item = (String, String)> {
    std::env::vars_os().filter_map(|(name, value)| {
        Some((name.into_string().ok()?, value.to_string_lossy().into_owned()))
    })
}

/// Parses a duration such as `200ms`, `60s`, `5m` or `1h`.
///
/// # Errors
/// When the text is not a whole number and one of these units, or is zero or over a day.
pub fn parse_duration(text: &str) -> Result<Duration, String> {
    let digits = text.bytes().take_while(u8::is_ascii_digit).count();
    let (number, unit) = text.split_at(digits);
    let unit_ms: u64 = match unit {
        "ms" => 1,
        "s" => 1000,
        "m" => 60_000,
        "h" => 3_600_000,
        _ => {
            return Err("expected a whole number followed by ms, s, m or h, such as 15m".to_owned());
        }
    };
    let ms = number.parse::<u64>().ok().and_then(|number| number.checked_mul(unit_ms));
    match ms {
        Some(ms @ 1..=86_400_000) => Ok(Duration::from_millis(ms)),
        _ => Err("the duration must be between 1ms and 24h".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;
    use clap::error::ErrorKind;

    use super::*;

    fn parse(args: &[&str]) -> Result<(Option<PathBuf>, CliConfigOverrides), clap::Error> {
        NodeArgs::try_parse_from([&["bizra-api"], args].concat()).map(NodeArgs::into_parts)
    }

    #[test]
    fn the_command_line_is_consistent() {
        NodeArgs::command().debug_assert();
    }

    #[test]
    fn no_flags_give_no_overrides() {
        assert_eq!(parse(&[]).unwrap(), (None, CliConfigOverrides::default()));
    }

    #[test]
    fn every_flag_is_read() {
        let (config, flags) = parse(&[
            "--host=localhost",
            "--port=0",
            "--tls-cert=/c.pem",
            "--tls-key=/k.pem",
            "--insecure",
            "--gossip-port=1",
            "--data-dir=/d",
            "--config=/c.toml",
            "--model=/m.gguf",
            "--log-format=json",
        ])
        .unwrap();
        assert_eq!(config, Some("/c.toml".into()));
        let expected = CliConfigOverrides {
            host: Some("127.0.0.1".parse().unwrap()),
            lan: false,
            port: Some(0),
            tls_cert: Some("/c.pem".into()),
            tls_key: Some("/k.pem".into()),
            insecure: true,
            gossip_port: Some(1),
            data_dir: Some("/d".into()),
            model: Some("/m.gguf".into()),
            log_format: Some(LogFormat::Json),
        };
        assert_eq!(flags, expected);
    }

    #[test]
    fn invalid_argument_is_named_and_exits_with_code_2() {
        for (args, parts) in [
            (["--port", "65536"], ["65536", "--port"]),
            (["--port", "x"], ["'x'", "--port"]),
            (["--host", "not a host"], ["not a host", "--host"]),
            (["--log-format", "xml"], ["xml", "--log-format"]),
            (["--gossip-port", "-1"], ["-1", "-1"]),
            (["--prot", "1"], ["--prot", "--port"]),
        ] {
            let error = parse(&args).unwrap_err();
            assert_eq!(error.exit_code(), 2);
            for part in parts {
                assert!(error.to_string().contains(part), "{part:?} is not in {error}");
            }
        }
    }

    #[test]
    fn help_and_version_exit_with_code_0() {
        for (flag, kind) in
            [("--help", ErrorKind::DisplayHelp), ("--version", ErrorKind::DisplayVersion)]
        {
            let error = parse(&[flag]).unwrap_err();
            assert_eq!((error.kind(), error.exit_code()), (kind, 0));
        }
    }

    #[test]
    fn duration_requires_a_whole_number_and_a_unit() {
        assert_eq!(parse_duration("200ms"), Ok(Duration::from_millis(200)));
        assert_eq!(parse_duration("60s"), Ok(Duration::from_secs(60)));
        assert_eq!(parse_duration("2m"), Ok(Duration::from_secs(120)));
        assert_eq!(parse_duration("1h"), Ok(Duration::from_secs(3600)));
        for text in ["", "s", "5", "1.5s", "-1s", "25h", "0ms", "2000m", "99999999999999999999s"] {
            assert!(parse_duration(text).is_err(), "{text}");
        }
        assert!(parse_duration("\u{663}s").is_err());
    }
}
