//! Tests of the Compose file and the Helm chart. `production/` and `applications/` have the checks that are written in Python.

mod chart;
mod containers;
mod kubernetes;
#[cfg(target_os = "linux")]
mod systemd;
