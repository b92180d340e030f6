// Formats amounts and bills as text.
"use strict";

// Formats a value with three significant digits in the largest unit that fits.
const scaled = (value, units) => {
  let index = 0;
  while (index < units.length - 1 && Math.abs(value) >= 999.5) { value /= 1000; index++; }
  const size = Math.abs(value), digits = size >= 99.95 || value === 0 ? 0 : size >= 9.995 ? 1 : 2;
  return `${value.toFixed(digits)} ${units[index]}`;
};
const energy = uj => scaled(uj, ["µJ", "mJ", "J", "kJ", "MJ", "GJ"]);
const power = mw => scaled(mw, ["mW", "W", "kW", "MW"]);
const price = ppm => (ppm / 1e6).toFixed(2);
const memory = bytes => bytes < 1048576 ? `${Math.ceil(bytes / 1024)} KiB` : `${Math.round(bytes / 1048576)} MiB`;
const integer = value => value.toLocaleString("en-US");
const round = value => Number(value.toPrecision(3));
const duration = ms => {
  const s = ms / 1e3;
  if (s < 10) return `${s.toFixed(1)} s`;
  if (s < 120) return `${Math.round(s)} s`;
  if (s < 7200) return `${Math.round(s / 60)} min`;
  return s < 172800 ? `${Math.round(s / 3600)} h` : `${Math.round(s / 86400)} days`;
};

const modelTotal = (process, key) => process.models.reduce((sum, model) => sum + Number(model[key] ?? 0), 0);
const money = microusd => `$${microusd && microusd < 1e5 ? round(microusd / 1e6) : (microusd / 1e6).toFixed(2)}`;
const unconfirmedMark = (format, amount) => amount ? ` (${format(amount)} unconfirmed)` : "";
function confirmedSplit(process) {
  const assumed = ["unconfirmed", "estimated"].map(label => [label, modelTotal(process, `${label}_microusd`)]).filter(([, cost]) => cost);
  const confirmed = assumed.reduce((rest, [, cost]) => rest - cost, modelTotal(process, "cost_microusd"));
  return assumed.length ? ` (${[["confirmed", confirmed], ...assumed].map(([label, cost]) => `${money(cost)} ${label}`).join(", ")})` : "";
}
