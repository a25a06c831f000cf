//! Tests that docs/survey.schema.json is the JSON schema of [`Survey`], or rewrites it.
//! Only tests derive `JsonSchema`; the program is built without it.

// The test reads and writes that file.
#![allow(clippy::disallowed_methods)]

use super::survey::Survey;
use schemars::generate::SchemaSettings;
use serde_json::Value;

const FILE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/survey.schema.json");
const TITLE: &str = "rbd-preflight: a survey";
const DESCRIPTION: &str = "What `check --save-survey FILE` writes and `check --survey FILE` reads: \
    all that was seen of a guest. Facts are `{\"known\": …}`, or `{\"unknown\": …}` with what came \
    back.";

#[test]
fn the_published_schema_is_that_of_the_types() {
    let mut schema =
        SchemaSettings::draft2020_12().into_generator().into_root_schema_for::<Survey>();
    schema.insert("title".to_owned(), TITLE.into());
    schema.insert("description".to_owned(), DESCRIPTION.into());
    let mut schema = schema.to_value();
    in_plain_words(&mut schema);
    let schema = format!("{schema:#}\n");
    if std::env::var_os("RBD_PREFLIGHT_WRITE_DOCS").is_some() {
        std::fs::write(FILE, &schema).unwrap();
    }
    let published = std::fs::read_to_string(FILE).unwrap();
    assert!(published == schema, "tests/scripts/docs-generate updates docs/survey.schema.json");
}

/// The descriptions are the types' comments: without their line ends, and without the marks of
/// links to other items.
fn in_plain_words(value: &mut Value) {
    match value {
        Value::Object(fields) => {
            if let Some(Value::String(words)) = fields.get_mut("description") {
                *words = words
                    .replace('\n', " ")
                    .replace("[`", "`")
                    .replace("`]", "`")
                    .replace("crate::", "");
            }
            fields.values_mut().for_each(in_plain_words);
        }
        Value::Array(all) => all.iter_mut().for_each(in_plain_words),
        _ => {}
    }
}
