//! Reads a saved survey, such as one attached to a bug report.

use crate::facts::survey::{SCHEMA, Survey};
use crate::rbd::findings::Advice;
use crate::sys::decode::decode;
use crate::sys::limited_read::SizeLimit;
use anyhow::{Context, Result, bail};
use serde_json::Value;
use std::path::Path;

/// Reads a survey that `check --save-survey` has written.
///
/// # Errors
/// Fails if the file is truncated or is not a survey. The error says what it is instead.
pub fn read_survey(file: &Path) -> Result<Survey> {
    let survey =
        SizeLimit::SURVEY.read(file).map_err(Into::into).and_then(|bytes| parse(&decode(&bytes)));
    survey.with_context(|| format!("cannot read the survey {}", file.display()))
}

fn parse(text: &str) -> Result<Survey> {
    let text = unfenced(text);
    let value: Value = match serde_json::from_str(text) {
        Ok(value) => value,
        Err(_) if text.trim().is_empty() => bail!("the file is empty"),
        Err(_) if text.contains('\0') => {
            bail!("it has NUL bytes, so it is damaged or in UTF-16 without a byte-order mark")
        }
        Err(error) if error.is_eof() => {
            let why = "part of the file is missing; ask for the whole file";
            bail!("it is cut off at line {}: {why}", error.line())
        }
        Err(error) => {
            let line = error.line();
            let column = error.column();
            let how = Advice::SaveSurvey.text();
            bail!("line {line}, column {column}: this is not JSON; {how}")
        }
    };
    let has = |keys: &[&str]| keys.iter().any(|key| value.get(key).is_some());
    if has(&["findings", "verdict", "guests", "checks", "runs"]) {
        let vmid =
            value["guest"]["vmid"].as_u64().map_or("VMID".to_owned(), |vmid| vmid.to_string());
        let how = Advice::SurveyInstead { vmid }.text();
        bail!("it is the output of a command with --json; {how}");
    }
    match value["schema"].as_u64() {
        Some(schema) if schema != u64::from(SCHEMA) => {
            bail!("it is a survey of schema {schema}; this rbd-preflight reads {SCHEMA}")
        }
        _ => Ok(serde_json::from_value(value)
            .context("it is not a survey that this version of rbd-preflight knows")?),
    }
}

/// Strips a Markdown code fence, unless the text starts with the JSON itself.
fn unfenced(text: &str) -> &str {
    let Some((_, rest)) = text.split_once("```").filter(|_| !text.trim_start().starts_with('{'))
    else {
        return text;
    };
    let inside = rest.split_once('\n').map_or_default(|(_, inside)| inside);
    inside.split("```").next().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    const SURVEY: &str = include_str!("../../tests/golden/base.json");

    #[test]
    fn a_survey_is_read_as_people_attach_it() {
        let plain = parse(SURVEY).unwrap();
        for text in [
            format!("```\n{SURVEY}\n```\n"),
            format!("```json\n{SURVEY}```"),
            format!(
                "Here it is:\n\n```json\r\n{}\r\n```\r\nThanks!\r\n",
                SURVEY.replace('\n', "\r\n")
            ),
        ] {
            assert_eq!(parse(&text).unwrap(), plain, "{}", &text[..30]);
        }
    }

    #[test]
    fn what_is_no_survey_is_named_as_what_it_is() {
        let cut = &SURVEY[..SURVEY.len() / 2];
        for (text, part) in [
            (cut, "is cut off at line "),
            (&format!("```json\n{cut}"), "is cut off at line "),
            (
                r#"{"schema":1,"guest":{"vmid":516},"verdict":"ready","findings":[]}"#,
                "check 516 --save-survey",
            ),
            (r#"{"schema":1,"guests":[],"unread":[]}"#, "output of a command with --json"),
            (r#"{"schema":9}"#, "a survey of schema 9"),
            (r#"{"schema":1}"#, "not a survey"),
            ("VM 516 on pve1: ready\n", "not JSON"),
            (" \n", "empty"),
            (&decode(b"{\0}\0"), "UTF-16 without a byte-order mark"),
        ] {
            let error = format!("{:#}", parse(text).unwrap_err());
            assert!(error.contains(part), "{part}: {error}");
        }
    }
}
