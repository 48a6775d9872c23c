// Keeps a waiter's place in the queue of a lock. The queue only orders the waiters; exclusion never depends on it.
//
// A ticket is a lease on the key `<lock's key>#waiters/<slot>`, with the value `<number> <lock's value>`. Tickets are
// ordered by their number, and then by their value's bytes. Slots are reused, so a busy lock leaves few tombstones.

/** @import * as api from "../index.js" */
/** @import { LeaseRequests } from "./lease-requests.js" */
import { LockHeldError, LockLostError } from "./errors.js";
import { Lease, RENEWAL_SHARE } from "./lease.js";
import { encodeKey } from "./wire.js";

const QUEUE_SUFFIX = "#waiters/";
// With shorter TTLs, the renewals of many waiters would crowd out the holder's.
export const TICKET_TTL_MIN = 5;
// A killed waiter delays the others for at most this many seconds.
export const TICKET_TTL_MAX = 15;
const SPARE_SLOTS = 16;
// A key has at most 1,024 bytes, of which a slot may need six.
const PREFIX_BYTES_MAX = 1018;
const TICKET_NUMBER = /^\d{1,20} /;

/** One waiter's ticket, and the tickets ahead of it. */
export class Place {
  /** @type {Lease | undefined} */
  ticket;
  renewAt = -Infinity;
  /** @type {api.Entry[] | undefined} The nearest is the last. It is set once the queue was listed with this waiter. */
  ahead;
  #requests;
  #lockValue;
  #stopped;
  #value = "";
  #isStored = false;

  /**
   * @param {LeaseRequests} requests
   * @param {Lease} lock
   * @param {AbortSignal} stopped
   */
  constructor(requests, lock, stopped) {
    this.prefix = lock.key + QUEUE_SUFFIX;
    /** A waiter that cannot use the queue competes with the first in it. */
    this.isUsable = encodeKey(this.prefix).replace(/%../g, "_").length <= PREFIX_BYTES_MAX;
    this.#requests = requests;
    this.#lockValue = lock.value;
    this.#stopped = stopped;
  }

  /** Renews or creates the ticket. If its slot is taken or it has expired, the next call chooses a new slot. */
  async renew() {
    this.ticket ??= await this.#chooseSlot();
    try {
      const { sentAt } = await (this.#isStored ? this.ticket.renew(this.#stopped) : this.ticket.acquire());
      this.renewAt = sentAt + RENEWAL_SHARE * this.#requests.ttl;
      this.#isStored = true;
    } catch (error) {
      if (!(error instanceof LockHeldError || error instanceof LockLostError)) throw error;
      this.ticket = undefined;
      this.#isStored = false;
    }
  }

  /** Lists the queue. A ticket that was not ahead in the first listing never gets ahead. */
  async findPredecessors() {
    const own = { text: this.#value, value: new TextEncoder().encode(this.#value) };
    const tickets = (await this.#requests.list(this.prefix, this.#stopped)).filter(isTicket);
    const known = this.ahead && new Set(this.ahead.map(({ text }) => text));
    this.ahead = tickets.filter((entry) => compare(entry, own) < 0 && (known?.has(entry.text) ?? true)).sort(compare);
  }

  async #chooseSlot() {
    const listed = await this.#requests.list(this.prefix, this.#stopped);
    const numbers = listed.filter(isTicket).map(numberOf);
    this.#value ||= `${numbers.reduce((a, b) => (a > b ? a : b), 0n) + 1n} ${this.#lockValue}`;
    const taken = new Set(listed.map(({ key }) => key));
    const slots = Array.from({ length: 2 * listed.length + SPARE_SLOTS }, (_, slot) => this.prefix + slot);
    const free = slots.filter((key) => !taken.has(key));
    return new Lease(this.#requests, free[Math.floor(Math.random() * free.length)], this.#value, this.#stopped);
  }
}

/** @typedef {Pick<api.Entry, "text" | "value">} Ticket */

/** @param {Ticket} entry */
const isTicket = ({ text }) => TICKET_NUMBER.test(text);

/** @param {Ticket} ticket */
const numberOf = ({ text }) => BigInt(text.slice(0, text.indexOf(" ")));

/**
 * @param {Ticket} a
 * @param {Ticket} b
 */
function compare(a, b) {
  const index = a.value.findIndex((byte, position) => byte !== b.value[position]);
  const byBytes = index < 0 ? a.value.length - b.value.length : a.value[index] - (b.value[index] ?? -1);
  return Number(numberOf(a) - numberOf(b)) || byBytes;
}
