/**
 * Keeps the schedules of recurring jobs in line with the code that is running.
 *
 * <p>A schedule is named after its queue and kind. It belongs to one application in one namespace, and carries that
 * application's name and a digest of its declaration. A worker lists the digests of its own declarations in the labels of
 * its sessions. One rule then covers deployments and rollbacks, without knowing which release is newer: a worker changes or
 * deletes only the schedules that it could have declared, and none that a connected worker declares.
 *
 * <p>The other SDKs use the same names and labels.
 */
package example.wharf.internal.schedules;
