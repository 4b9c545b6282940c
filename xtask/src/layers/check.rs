//! The layering rules. Each compares the gathered facts with the table and returns one message per
//! violation.

#[cfg(test)]
mod tests;

use super::facts::{Dependency, Facts, Member, Mention};
use super::table::{Names, Rule, Table};

pub(super) fn all(table: &Table, facts: &Facts) -> Vec<String> {
    let mut findings = Vec::new();
    for member in &facts.packages {
        findings.extend(package(table, member));
    }
    findings.extend(banned(table, &facts.built));
    findings.extend(only_through(table, facts));
    findings.extend(
        facts
            .mentions
            .iter()
            .filter_map(|mention| misplaced(table, mention)),
    );
    findings
}

fn package(table: &Table, member: &Member) -> Vec<String> {
    if !table.packages.contains_key(&member.name) {
        return vec![format!("{} has no entry in the table", member.name)];
    }
    let Some(rule) = table.layered(&member.name) else {
        return Vec::new();
    };
    let mut findings = Vec::new();
    for dependency in &member.dependencies {
        findings.extend(if dependency.internal {
            internal(table, &member.name, rule, dependency)
        } else {
            external(table, &member.name, rule, dependency)
        });
    }
    let found = rule.never.intersection(&member.tree);
    findings.extend(found.map(|never| {
        format!(
            "{0} must not have {never} in its dependency tree (see: cargo tree -p {0} \
                 --all-features -e normal -i {never})",
            member.name
        )
    }));
    findings
}

fn internal(table: &Table, member: &str, rule: &Rule, dependency: &Dependency) -> Option<String> {
    let name = &dependency.name;
    if name == member {
        return None;
    }
    if !rule.internal.contains(name) {
        return Some(format!("{member} must not depend on {name}"));
    }
    let lower = table
        .layered(name)
        .is_some_and(|other| other.layer < rule.layer);
    if !lower {
        return Some(format!(
            "{member} (layer {}) must not depend on {name}, which is not in a lower layer",
            rule.layer
        ));
    }
    let allowed = rule.features.get(name).filter(|_| dependency.normal)?;
    let extra = dependency
        .features
        .iter()
        .find(|feature| !allowed.contains(*feature))?;
    Some(format!(
        "{member} must not enable the feature {extra} of {name}"
    ))
}

fn external(table: &Table, member: &str, rule: &Rule, dependency: &Dependency) -> Option<String> {
    if !dependency.normal {
        return None;
    }
    let name = &dependency.name;
    if rule
        .outside
        .as_ref()
        .is_some_and(|names| !names.contains(name))
    {
        return Some(format!(
            "{member} must stay small: {name} is not among its allowed external dependencies"
        ));
    }
    let owners = table.owners.get(name)?;
    (!owners.contains(member)).then(|| {
        format!(
            "{member} must not depend on {name}, which is reserved for {}",
            comma_separated(owners)
        )
    })
}

fn banned(table: &Table, built: &Names) -> Vec<String> {
    let found = table
        .banned
        .iter()
        .filter(|(name, _)| built.contains(*name));
    found
        .map(|(name, reason)| {
            format!(
                "{name} is banned: {reason} (see: cargo tree --workspace --all-features -i {name})"
            )
        })
        .collect()
}

fn only_through(table: &Table, facts: &Facts) -> Vec<String> {
    let mut findings = Vec::new();
    for (name, allowed) in &table.only_through {
        let Some(dependents) = facts.dependents.get(name) else {
            continue;
        };
        let others = dependents.difference(allowed);
        findings.extend(others.map(|other| {
            format!(
                "{other} depends on {name}, which is allowed only through {}",
                comma_separated(allowed)
            )
        }));
    }
    findings
}

fn misplaced(table: &Table, mention: &Mention) -> Option<String> {
    let mut rules = table.named.iter();
    let rule =
        rules.find(|rule| rule.package == mention.package && rule.outside == mention.outside)?;
    let is_allowed = |allowed_path: &String| {
        if allowed_path.ends_with('/') {
            mention.path.starts_with(allowed_path)
        } else {
            mention.path == *allowed_path
        }
    };
    if rule.only.iter().any(is_allowed) {
        return None;
    }
    let allowed_path = rule.only.first()?;
    Some(format!(
        "{}:{}: {} may be used only in {allowed_path}",
        mention.path, mention.line, mention.outside
    ))
}

fn comma_separated(names: &Names) -> String {
    names
        .iter()
        .map(String::as_str)
        .collect::<Vec<_>>()
        .join(", ")
}
