// Reads ranges of keys page by page, and groups keys by prefix like the files of directories.

import { admin, etcd } from "./api.js";
import { session } from "./session.js";
import { behind, comparable, fromBase64, internal, toBase64 } from "./text.js";

// A range with more regions is read in parts, because etcd's Range always counts the whole range, whatever its limit.
const REGIONS_MAX = 64;
// The internal key after all users' keys.
const USERS_END = toBase64(Uint8Array.of(0x21));
const SLASH = 0x2f;

// Only administrators may list regions. Others try once, because every rejected request is audited.
let userWithoutRegions = null;

/** As the start of a range, the first possible key. As its end, "no end". */
export const ZERO = Uint8Array.of(0);

/** The first key after `key`. @param {Uint8Array} key */
export const after = (key) => Uint8Array.from([...key, 0]);

/**
 * The prefix one level below `prefix` that contains `key`, or `null` if the key is directly below `prefix`. As in `braid admin usage`, a
 * level ends with a slash that is not its first byte.
 * @param {Uint8Array} key @param {Uint8Array} prefix
 */
export function folderOf(key, prefix) {
  const slash = key.indexOf(SLASH, prefix.length + 1);
  return slash < 0 ? null : key.subarray(0, slash + 1);
}

/** Reads a range of keys from left to right. The pages are not of one revision. */
export class Cursor {
  /** The number of keys that the first page has counted: all of the range if `isCounted`, and otherwise a lower bound. */
  count = undefined;
  isCounted = false;
  hasFewRegions = false;

  /** @param {Uint8Array} start Empty: the first key. @param {Uint8Array} end @param {AbortSignal} signal */
  constructor(start, end, signal) {
    this.end = end;
    this.signal = signal;
    this.seek(start.length ? start : ZERO);
  }

  /** @param {Uint8Array} key */
  seek(key) {
    /** Where the next page starts. `null` at the end of the range. */
    this.position = isOpen(this.end) || comparable(key) < comparable(this.end) ? key : null;
  }

  /** Continues after all keys with a prefix. @param {Uint8Array} prefix */
  skip(prefix) {
    if (isOpen(behind(prefix))) this.position = null;
    else this.seek(behind(prefix));
  }

  /** The next keys. Fewer than `limit` only at the end of the range. @param {number} limit @param {boolean} keys_only */
  async page(limit, keys_only) {
    const found = [];
    let [counted, to] = [0, null];
    // The first region usually has enough keys. Parts grow, so that empty regions are passed quickly.
    for (let regions = 1; this.position && found.length < limit; regions *= 4) {
      to = await this.endOfPart(regions);
      const request = { key: toBase64(this.position), range_end: toBase64(to), limit: limit - found.length, keys_only };
      const { kvs = [], count, more } = await etcd("kv/range", request, this.signal);
      found.push(...kvs);
      counted += Number(count || 0);
      if (more) this.seek(after(fromBase64(kvs.at(-1).key)));
      else this.position = to === this.end ? null : to;
    }
    if (this.count === undefined) [this.count, this.isCounted] = [counted, !to || to === this.end];
    return found;
  }

  /** The key after `length` regions, or the end of the range if few are left. @param {number} length */
  async endOfPart(length) {
    if (this.hasFewRegions || session.name === userWithoutRegions) return this.end;
    const limit = Math.max(length, REGIONS_MAX) + 1;
    const request = { start: internal(this.position), end: isOpen(this.end) ? USERS_END : internal(this.end), limit };
    const { regions = [] } = await admin("RegionList", request, this.signal).catch((error) => {
      if (!error.isForbidden) throw error;
      userWithoutRegions = session.name;
      return { regions: [] };
    });
    this.hasFewRegions = regions.length < limit;
    return this.hasFewRegions ? this.end : fromBase64(regions[length].report.region.start).subarray(1);
  }
}

const isOpen = (/** @type {Uint8Array} */ end) => end.length === 1 && end[0] === 0;

/** Asks every region of the range. @param {Uint8Array} start @param {Uint8Array} end @param {AbortSignal} signal */
export async function countKeys(start, end, signal) {
  const { count } = await etcd("kv/range", { key: toBase64(start.length ? start : ZERO), range_end: toBase64(end), count_only: true }, signal);
  return Number(count || 0);
}
