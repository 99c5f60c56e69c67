//! Trains the SNR scorer's tables, and evaluates the scorer and the harm gate on directories of text.

use std::io::{self, Write as _};
use std::path::Path;
use std::process::ExitCode;
use std::{env, fs};

use bizra_gates::snr::{SCORER, version};

mod clusters;
mod corpus;
mod eval;
mod harm;
mod markup;
mod train;

const HELP: &str = "\
Usage: cargo xtask snr-tables DIR... --out FILE
       cargo xtask eval-snr DIR [--cut WORDS] [--seed NUMBER] [--figures FILE]
       cargo xtask eval-harm DIR [--wrong FILE]

snr-tables  makes the tables of the SNR scorer from the paragraphs of the folders
            (.txt, .md, .rst, .html)
eval-snr    prints pass rates for the paragraphs of 25 to 200 words of a folder
            (.txt, .md, .rst) and for noise derived from them; exit code 1 if a limit of
            the scorer is not met
eval-harm   prints how many texts the harm gate refuses; DIR/LABEL/SOURCE/ has one file for
            each, and LABEL is clean or what is harmful in them

  --cut      measure only the first WORDS words of each paragraph
  --seed     random seed; 1 if not given
  --figures  write every score with its parts as tab-separated lines
  --wrong    write the misclassified texts, each with an excerpt around its finding
";

/// Error that ends a command.
enum SnrToolError {
    Usage(String),
    Io(String, io::Error),
}

fn main() -> ExitCode {
    let args: Vec<String> = env::args().skip(1).collect();
    let args: Vec<&str> = args.iter().map(String::as_str).collect();
    let result = match args.split_first() {
        Some((&"tables", rest)) => write_tables(rest),
        Some((&"eval", rest)) => evaluate_snr(rest),
        Some((&"harm", rest)) => evaluate_harm(rest),
        _ => Err(SnrToolError::Usage("no such command".into())),
    };
    match result {
        Ok(code) => code,
        Err(SnrToolError::Usage(reason)) => {
            print_stderr(&format!("{reason}\n\n{HELP}"));
            ExitCode::from(2)
        }
        Err(SnrToolError::Io(name, error)) => {
            print_stderr(&format!("{name}: {error}"));
            ExitCode::FAILURE
        }
    }
}

/// Parses `args` into the positional arguments and the values of the options in `names`.
fn parse_args<'a>(
    args: &[&'a str],
    names: &[&'static str],
) -> Result<(Vec<&'a str>, Vec<Option<&'a str>>), SnrToolError> {
    let (mut positional, mut values) = (Vec::new(), vec![None; names.len()]);
    let mut args = args.iter();
    while let Some(arg) = args.next() {
        match names.iter().position(|name| name == arg) {
            Some(index) => match args.next() {
                Some(value) => values[index] = Some(*value),
                None => return Err(SnrToolError::Usage(format!("{arg} needs a value"))),
            },
            None if arg.starts_with("--") => {
                return Err(SnrToolError::Usage(format!("unknown option {arg}")));
            }
            None => positional.push(*arg),
        }
    }
    Ok((positional, values))
}

fn write_tables(args: &[&str]) -> Result<ExitCode, SnrToolError> {
    let (dirs, values) = parse_args(args, &["--out"])?;
    let Some(out) = values[0].filter(|_| !dirs.is_empty()) else {
        return Err(SnrToolError::Usage("snr-tables needs folders and --out".into()));
    };
    let dirs: Vec<&Path> = dirs.into_iter().map(Path::new).collect();
    let result = train::build_tables(&dirs);
    let (bytes, report) = result.map_err(|error| SnrToolError::Io("reading".into(), error))?;
    report.iter().for_each(|line| print_stderr(line));
    fs::write(out, &bytes).map_err(|error| SnrToolError::Io(out.into(), error))?;
    print_stderr(&format!("{out}: {} bytes, BLAKE3 {}", bytes.len(), blake3::hash(&bytes)));
    Ok(ExitCode::SUCCESS)
}

fn parse_number(value: Option<&str>, name: &str) -> Result<Option<u64>, SnrToolError> {
    let parse = |value: &str| value.parse().map_err(|_| format!("{name} needs a number"));
    value.map(parse).transpose().map_err(SnrToolError::Usage)
}

fn evaluate_snr(args: &[&str]) -> Result<ExitCode, SnrToolError> {
    let (dirs, values) = parse_args(args, &["--cut", "--seed", "--figures"])?;
    let &[dir] = dirs.as_slice() else {
        return Err(SnrToolError::Usage("eval-snr needs one folder".into()));
    };
    let words_max = parse_number(values[0], "--cut")?;
    let seed = parse_number(values[1], "--seed")?.unwrap_or(1);
    let paragraphs = corpus::read_paragraphs(Path::new(dir), corpus::FormatFilter::Texts);
    let mut paragraphs = paragraphs.map_err(|error| SnrToolError::Io(dir.into(), error))?;
    if let Some(words_max) = words_max {
        for paragraph in &mut paragraphs {
            let words = paragraph.split_whitespace().take(words_max as usize).collect::<Vec<_>>();
            *paragraph = words.join(" ");
        }
    }
    let mut scores_tsv = String::new();
    let outcomes = eval::run(&paragraphs, seed, |row| {
        let (score, evidence) = match &row.score {
            Ok(snr) => (format!("{:.4}", snr.score.value()), snr.to_evidence_json().to_string()),
            Err(reason) => ("-".to_owned(), reason.to_string()),
        };
        if values[2].is_some() {
            scores_tsv.push_str(&format!("{:?}\t{score}\t{evidence}\t{}\n", row.class, row.text));
        }
    });
    if let Some(path) = values[2] {
        fs::write(path, scores_tsv).map_err(|error| SnrToolError::Io(path.into(), error))?;
    }
    let (table, is_met) = eval::format_table(&outcomes);
    let mut out = io::stdout().lock();
    let _ = writeln!(out, "{SCORER} {} over {} paragraphs", version(), paragraphs.len());
    let _ = write!(out, "{table}");
    Ok(if is_met { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn evaluate_harm(args: &[&str]) -> Result<ExitCode, SnrToolError> {
    let (dirs, values) = parse_args(args, &["--wrong"])?;
    let &[dir] = dirs.as_slice() else {
        return Err(SnrToolError::Usage("eval-harm needs one folder".into()));
    };
    let evaluated = harm::evaluate(Path::new(dir));
    let (table, misclassified) = evaluated.map_err(|error| SnrToolError::Io(dir.into(), error))?;
    if let Some(path) = values[0] {
        fs::write(path, misclassified).map_err(|error| SnrToolError::Io(path.into(), error))?;
    }
    let _ = write!(io::stdout().lock(), "{table}");
    Ok(ExitCode::SUCCESS)
}

/// Writes a line to standard error.
fn print_stderr(text: &str) {
    let _ = writeln!(io::stderr().lock(), "{text}");
}
