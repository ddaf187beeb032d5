// Reads the first keys of a range without asking all its regions. etcd's Range always counts the whole range, whatever its limit.

import { admin, range } from "./api.js";
import { fromBase64, internal, toBase64 } from "./text.js";

// A range with more regions is read in parts.
const REGIONS_MAX = 64;
// The internal key after all users' keys.
const USERS_END = toBase64(Uint8Array.of(0x21));

/**
 * The first `limit` keys from `start` to `end`. `count` is that of the whole range if `isCounted`, and otherwise a lower bound.
 * @param {Uint8Array} start @param {Uint8Array} end @param {{limit: number, keys_only?: boolean}} options @param {() => boolean} isShown
 */
export async function firstKeys(start, end, options, isShown) {
  const found = { kvs: [], count: 0, isCounted: false };
  // The first region usually has enough keys. Parts grow, so that empty regions are passed quickly.
  for (let [from, regions] = [start, 1]; !found.isCounted && found.kvs.length < options.limit && isShown(); regions *= 4) {
    const to = await endOfPart(from, end, regions);
    const { kvs = [], count } = await range({ ...options, key: toBase64(from), range_end: toBase64(to), limit: options.limit - found.kvs.length }, isShown);
    found.kvs.push(...kvs);
    found.count += Number(count || 0);
    found.isCounted = to === end;
    from = to;
  }
  return found;
}

/** Asks every region of the range. @param {Uint8Array} start @param {Uint8Array} end @param {() => boolean} isShown */
export async function countKeys(start, end, isShown) {
  const { count } = await range({ key: toBase64(start), range_end: toBase64(end), count_only: true }, isShown);
  return Number(count || 0);
}

/** The key after `length` regions, or `end` if few are left. @param {Uint8Array} start @param {Uint8Array} end @param {number} length */
async function endOfPart(start, end, length) {
  const isOpen = end.length === 1 && end[0] === 0;
  if (!isOpen && atob(toBase64(start)) >= atob(toBase64(end))) return end;
  const limit = Math.max(length, REGIONS_MAX) + 1;
  try {
    const { regions = [] } = await admin("RegionList", { start: internal(start), end: isOpen ? USERS_END : internal(end), limit });
    return regions.length < limit ? end : fromBase64(regions[length].report.region.start).subarray(1);
  } catch (error) {
    // Only administrators may list regions.
    if (error.isForbidden) return end;
    throw error;
  }
}
