//! Serves followers. Members and relays share everything here.
//!
//! | module | responsibility |
//! |---|---|
//! | `admission` | checking a caller's token before its connection is upgraded |
//! | `connections` | the tasks that read and write the connections of the protocol |
//! | `views` | the JSON views |

pub mod admission;
pub mod connections;
pub mod views;
