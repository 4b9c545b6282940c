//! Reads a profile from the AWS CLI's `config` and `credentials` files.

use std::collections::{BTreeMap, HashMap};
use std::io;
use std::path::{Path, PathBuf};

use arustio_types::input::{is_keyword, parse_bool};
use arustio_types::user_file::{self, UserFileError};
use configparser::ini::{Ini, IniDefault};

use crate::provider::Environment;

/// The settings that make a profile yield temporary credentials.
const DYNAMIC_SETTINGS: [&str; 5] = [
    "role_arn",
    "login_session",
    "credential_process",
    "sso_session",
    "sso_start_url",
];
const KEY_ID: &str = "aws_access_key_id";
const SECRET_KEY: &str = "aws_secret_access_key";
const SESSION_TOKEN: &str = "aws_session_token";
/// The name under which the parser returns lines before the first section. No text file has it.
const NO_SECTION: &str = "\0";

/// The settings of a section, by their lower-case names.
type Settings = BTreeMap<String, String>;

/// The settings of one profile, from both files.
#[derive(Default, derive_more::Debug)]
#[debug("Profile {{ .. }}")]
pub(super) struct Profile {
    /// Whether one of the files has a section for the profile.
    pub(super) exists: bool,
    /// Whether the profile has a key ID or a secret key, even if the other one is missing.
    pub(super) has_key_setting: bool,
    settings: Settings,
}

impl Profile {
    pub(super) fn selected_name(environment: &Environment) -> &str {
        let name = environment.get("AWS_PROFILE");
        name.or(environment.get("AWS_DEFAULT_PROFILE"))
            .unwrap_or("default")
    }

    /// Reads the selected profile. See [`read_named`](Self::read_named).
    pub(super) fn read(environment: &Environment) -> Result<Self, UserFileError> {
        Self::read_named(environment, Self::selected_name(environment))
    }

    /// Reads the profile `name`. Fails if a file exists but is unusable, because skipping it would
    /// select another identity.
    pub(super) fn read_named(environment: &Environment, name: &str) -> Result<Self, UserFileError> {
        let home = environment.get("HOME").map(Path::new);
        let is_named = |section: &str| {
            let section = section.trim().trim_matches(['"', '\'']);
            section == name || name == "default" && is_keyword(section, name)
        };
        let in_config = |section: &str| match section.split_once(char::is_whitespace) {
            Some((word, rest)) if is_keyword(word, "profile") => is_named(rest),
            _ => name == "default" && is_named(section),
        };
        let sections = |variable, default, is_selected: &dyn Fn(&str) -> bool| {
            let provided = environment.get(variable).map(PathBuf::from);
            let Some(path) = provided.or_else(|| Some(home?.join(default))) else {
                return Ok(Vec::new());
            };
            let text = user_file::read_if_exists(&path, home)?.unwrap_or_default();
            parse(text, is_selected).map_err(|cause| UserFileError { path, cause })
        };
        let credentials = |is_selected: &dyn Fn(&str) -> bool| {
            sections(
                "AWS_SHARED_CREDENTIALS_FILE",
                ".aws/credentials",
                is_selected,
            )
        };
        let mut profile = Self::default();
        profile.merge(sections("AWS_CONFIG_FILE", ".aws/config", &in_config)?);
        profile.merge(credentials(&is_named)?);
        // Python's `[DEFAULT]` applies to all profiles, and people mix up the headers of the two files.
        let exists = profile.exists;
        let is_fallback = |section: &str| exists && section == "DEFAULT" || in_config(section);
        if !profile.has_key_setting && !profile.is_dynamic() {
            profile.merge(credentials(&is_fallback)?);
        }
        Ok(profile)
    }

    /// Returns the value of the setting `key`.
    pub(super) fn get(&self, key: &str) -> Option<&str> {
        self.settings.get(key).map(String::as_str)
    }

    /// Returns whether the setting `key` is true.
    pub(super) fn is_true(&self, key: &str) -> bool {
        self.get(key).map(parse_bool) == Some(Ok(true))
    }

    /// Returns the key ID, the secret key and the session token, if the profile has a key pair.
    pub(super) fn keys(&self) -> Option<(&str, &str, Option<&str>)> {
        Some((
            self.get(KEY_ID)?,
            self.get(SECRET_KEY)?,
            self.get(SESSION_TOKEN),
        ))
    }

    /// Returns whether the profile has a role, a credential program or an SSO session.
    pub(super) fn is_dynamic(&self) -> bool {
        DYNAMIC_SETTINGS.iter().any(|key| self.get(key).is_some())
    }

    /// Adds the settings of `sections`. The parts of a credential never come from two of them.
    fn merge(&mut self, sections: Vec<Settings>) {
        let parts = [KEY_ID, SECRET_KEY, SESSION_TOKEN];
        for mut section in sections {
            self.exists = true;
            if section.contains_key(KEY_ID) || section.contains_key(SECRET_KEY) {
                self.has_key_setting = true;
                self.settings
                    .retain(|key, _| !parts.contains(&key.as_str()));
            } else {
                section.remove(SESSION_TOKEN);
            }
            self.settings.extend(section);
        }
    }
}

/// Returns the sections of the INI document `text` whose name `is_selected`, ordered by name. The
/// syntax is that of Python's `configparser`, which the AWS CLI uses. No error quotes the text.
fn parse(text: String, is_selected: &dyn Fn(&str) -> bool) -> io::Result<Vec<Settings>> {
    let invalid = |reason: &str| io::Error::other(format!("it is not a valid INI file: {reason}"));
    let mut syntax = IniDefault::default();
    syntax.default_section = NO_SECTION.to_owned();
    syntax.case_sensitive = true;
    syntax.multiline = true;
    syntax.enable_inline_comments = false;
    let sets_key = |line: &&str| {
        let name = line.split(['=', ':']).next().unwrap_or_default().trim();
        is_keyword(name.trim_start_matches("export "), KEY_ID)
    };
    let key_lines = text.lines().filter(sets_key).count();
    let sections = Ini::new_from_defaults(syntax).read(text);
    let sections = BTreeMap::from_iter(sections.map_err(|reason| invalid(&reason))?);
    if sections.contains_key(NO_SECTION) {
        return Err(invalid(
            "it does not start with a section, such as [default]",
        ));
    }
    // The parser merges repeated sections and settings, and joins an indented line to the previous one.
    let has_key = |it: &&HashMap<String, _>| it.keys().any(|key| is_keyword(key, KEY_ID));
    if sections.values().filter(has_key).count() < key_lines {
        return Err(invalid(&format!(
            "{KEY_ID} must start its line, and be set once for each profile"
        )));
    }
    let mut selected = Vec::new();
    for (name, section) in sections {
        if section.values().any(Option::is_none) {
            return Err(invalid("a line is neither [PROFILE] nor NAME = VALUE"));
        }
        // A comment after the name can have brackets too.
        if !is_selected(name.split(']').next().unwrap_or_default()) {
            continue;
        }
        let mut settings = Settings::new();
        for (key, value) in BTreeMap::from_iter(section) {
            let (key, value) = (key.to_ascii_lowercase(), value.unwrap_or_default());
            user_file::check_decoded(&value)?;
            settings.insert(key, value);
        }
        selected.push(settings);
    }
    Ok(selected)
}

#[cfg(test)]
mod tests {
    use super::*;

    const PLAIN: &str = "[default]\naws_access_key_id = ID\naws_secret_access_key = a/b+c=#;\n";

    fn read(config: &str, credentials: &[u8]) -> Result<Profile, UserFileError> {
        let home = tempfile::tempdir().unwrap();
        let dir = home.path().join(".aws");
        std::fs::create_dir(&dir).unwrap();
        std::fs::write(dir.join("config"), config).unwrap();
        std::fs::write(dir.join("credentials"), credentials).unwrap();
        let home = home.path().to_str().unwrap().to_owned();
        Profile::read(&Environment::from_vars([("HOME".to_owned(), home)]))
    }

    #[test]
    fn a_file_as_people_save_it_has_the_same_keys() {
        let utf16 = format!("\u{feff}{PLAIN}");
        for file in [
            PLAIN
                .replace("aws_access_key_id", "AWS_ACCESS_KEY_ID")
                .into_bytes(),
            PLAIN.replace(" =", ":").into_bytes(),
            PLAIN.replace('\n', "\r").into_bytes(),
            PLAIN.replace('\n', " \r\n\t").into_bytes(),
            PLAIN
                .replace("[default]", "[ Default ] # not [work]")
                .into_bytes(),
            PLAIN.replace("default", "Profile default").into_bytes(),
            format!("[other]\n\u{feff}{PLAIN}").into_bytes(),
            [b"# caf\xe9\n", PLAIN.as_bytes()].concat(),
            utf16.encode_utf16().flat_map(u16::to_le_bytes).collect(),
        ] {
            let profile = read("", &file).unwrap();
            let shown = file.escape_ascii();
            assert_eq!(profile.keys(), Some(("ID", "a/b+c=#;", None)), "{shown}");
        }
    }

    #[test]
    fn an_unusable_file_is_an_error_that_names_it_and_quotes_nothing() {
        for file in [
            &b"export AWS_ACCESS_KEY_ID=hush\n"[..],
            b"[default\naws_access_key_id = hush\n",
            b"[default]\naws_access_key_id hush\n",
            b"[default]\naws_access_key_id = hush\xe9\n",
            b"[other]\ndefault]\naws_access_key_id = hush\n",
            b"[default]\nexport AWS_ACCESS_KEY_ID=hush\n",
            b"[default]\noutput = json\n  aws_access_key_id = hush\n",
            &PLAIN.repeat(2).into_bytes(),
            &format!("[work]{}", PLAIN.replace("[default]", "\n").repeat(2)).into_bytes(),
            b"\x8f\x93\xa2hush",
            b"[\0d\0e\0f\0",
            &b"#hush\n".repeat(200_000),
        ] {
            let error = read("", file).unwrap_err().to_string();
            assert!(error.contains(".aws/credentials: "), "{error}");
            assert!(!error.contains("hush"), "{error}");
        }
    }

    #[test]
    fn a_header_for_the_other_file_never_overrides_valid_keys() {
        let other = PLAIN
            .replace("default", "profile default")
            .replace("ID", "OTHER");
        for (config, credentials) in [("", [PLAIN, &other].concat()), (PLAIN, other.clone())] {
            let profile = read(config, credentials.as_bytes()).unwrap();
            assert_eq!(profile.keys().unwrap().0, "ID");
        }
    }

    #[test]
    fn both_variables_select_a_profile() {
        for name in ["AWS_PROFILE", "AWS_DEFAULT_PROFILE"] {
            let environment = Environment::from_vars([(name.to_owned(), "work".to_owned())]);
            assert_eq!(Profile::selected_name(&environment), "work");
        }
    }

    #[test]
    fn nested_settings_and_the_parts_of_another_credential_are_not_used() {
        let config = "[default]\ns3 =\n  region = nested\naws_access_key_id = OLD\n\
                      aws_secret_access_key = old\naws_session_token = old\n";
        let profile = read(config, PLAIN.as_bytes()).unwrap();
        assert_eq!(profile.get("region"), None);
        assert_eq!(profile.keys(), Some(("ID", "a/b+c=#;", None)));
        let half = read(config, b"[default]\naws_access_key_id = ID").unwrap();
        assert!(half.has_key_setting && half.keys().is_none());
    }
}
