// Runs in the console's page, and replaces responses of the admin API with states that are too expensive or too brief to test on a cluster.

/** @param {string} method @param {(request: any) => object} respond */
window.mock = (method, respond) => {
  const original = window.fetch;
  window.fetch = async (path, options) => (
    path === `/console/api/${method}` ? Response.json(respond(JSON.parse(options.body))) : original(path, options));
};

/** Lists 10,000 regions on three stores. r7778 is the busiest, and has an unreachable replica. The region at the given index has two. */
window.mockRegions = (withoutQuorum = -1) => {
  const stores = ["1", "2", "3"];
  const length = 10000;
  const key = (/** @type {number} */ at) => (at % length ? btoa(` <img src=x>/${String(at).padStart(4, "0")}`) : undefined);
  const regions = Array.from({ length }, (_, at) => ({
    leader_store: stores[at % 2],
    report: {
      region: { id: String(at + 1), start: key(at), end: key(at + 1), peers: stores.map((store_id) => ({ id: store_id, store_id })) },
      approximate_bytes: String(1 << 20),
      approximate_keys: "3",
      ops_per_second: at === 7777 ? "100" : "9",
      down_peers: at === 7777 ? [stores[2]] : at === withoutQuorum ? stores.slice(1) : undefined,
    },
  }));
  window.mock("StoreList", () => ({ stores: stores.map((id) => ({ store: { id }, name: "<img src=x>", state: "up", ops_per_second: "40000" })) }));
  window.mock("RegionList", ({ start = "", limit }) => (
    { regions: regions.filter(({ report: { region } }) => !region.end || atob(region.end) > atob(start)).slice(0, limit) }));
};

/** Executes the next request to this path, but loses its response. @param {string} lostPath */
window.loseResponse = (lostPath) => {
  const original = window.fetch;
  window.fetch = async (path, options) => {
    const response = await original(path, options);
    if (path !== lostPath) return response;
    window.fetch = original;
    throw new TypeError("the connection was reset");
  };
};
