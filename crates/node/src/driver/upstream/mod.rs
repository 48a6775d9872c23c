//! Serves followers. Members and relays share everything here except `fleet`, `member` and `roster`.
//!
//! | module | responsibility |
//! |---|---|
//! | `admission` | checking a caller's token before its connection is upgraded |
//! | `connections` | the tasks that read and write the connections of the protocol |
//! | `member` | the thread that feeds a member's children |
//! | `fleet` | the summaries that the members exchange |
//! | `roster` | the list of all followers, its exchange and its file |
//! | `views` | the JSON views |

pub mod admission;
pub mod connections;
pub mod fleet;
pub mod member;
pub mod roster;
pub mod views;
