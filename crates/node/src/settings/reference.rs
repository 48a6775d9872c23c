//! docs/configuration.md, made from the table. The test below keeps it so.

use super::commented;
use super::setting::{Group, Setting};
use super::table;
use crate::pages;

const HEAD: &str = "\
# Configuration

The settings of `mangrove serve`. Each is a flag, an environment variable and a key of a TOML file. A flag wins over the variable, the
variable over the file, and the file over the default.

<!-- not run: tests/tools.rs does each of these, with ports of its own -->
```console
$ mangrove init                                         # write mangrove.toml: every setting, explained, at its default
$ mangrove serve --config mangrove.toml                 # or MANGROVE_CONFIG=mangrove.toml
$ mangrove serve --config mangrove.toml --print-config  # print the effective settings and the source of each, then exit
```

- **Names.** `repair_interval` in the file is `--repair-interval` as a flag and `MANGROVE_REPAIR_INTERVAL` in the environment.
- **Durations** need a unit: `500ms`, `10s`, `2m` (minutes), `1h`, `7d`.
- **Sizes** may have one: `65536`, `64KiB`, `1MiB`; `kB`, `MB` and `GB` are thousands.
- **Switches** are `on` or `off`. `true`, `yes`, `1` and `false`, `no`, `0` also work. A switch that is off by default may stand alone as a
  flag: `--found` is `--found=on`.
- **Paths** may begin with `~/` and stand in quotes, also where no shell reads them: in a file of variables, in TOML, or in
  `--data-dir=`. `~NAME`, an unpaired quote and, except in flags, `$NAME` are refused. If a file has exactly the name that you wrote, it is used.
- **Mistakes.** An unknown flag, an unknown key of the file or a wrong value ends the start with exit code 2. The message says where it stands and what is
  expected. An unknown variable that begins with `MANGROVE_` is only a warning, because container platforms set such variables.

These variables are not settings:

| variable | |
|---|---|
| `MANGROVE_CONFIG` | the settings file |
| `MANGROVE_LOG`, or else `RUST_LOG` | replaces `log_level` by a filter such as `info,gossip=debug` |
| `MANGROVE_ENDPOINTS`, `MANGROVE_TOKEN`, `MANGROVE_TOKEN_FILE`, `MANGROVE_CA` | for the [commands that ask nodes](commands.md#options-for-asking-nodes) |

This page is generated from the program.
";

/// The whole page.
fn page() -> String {
    let mut text = HEAD.to_owned();
    for group in Group::ALL {
        text.push_str(&format!(
            "\n## {}\n\n| setting | default | what it does |\n|---|---|---|\n",
            group.title()
        ));
        text.extend(table::all().filter(|setting| setting.group == group).map(row));
    }
    text
}

fn row(setting: &Setting) -> String {
    let default = match setting.unsaid {
        Some(unsaid) => unsaid.means.to_owned(),
        None => format!("`{}`", setting.default_shown()),
    };
    let more = if setting.more.is_empty() { String::new() } else { format!(" {}", setting.more) };
    let takes = setting.takes().map(|takes| format!(" {takes}")).unwrap_or_default();
    let text = format!("{}.{more}{takes}", setting.brief).replace('|', "\\|");
    format!("| `{}` | {default} | {text} |\n", setting.key)
}

#[test]
fn the_configuration_page_is_what_the_table_says() {
    pages::hold("configuration.md", &page());
}

#[test]
fn every_setting_is_in_the_page_and_in_the_file() {
    let (page, file) = (page(), commented::file());
    for setting in table::all() {
        assert!(page.contains(&format!("| `{}` |", setting.key)), "{}", setting.key);
        assert_eq!(file.contains(&format!("\n#{} = ", setting.key)), !setting.is_secret(), "{}", setting.key);
    }
}
