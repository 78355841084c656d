/**
 * Makes a job part of a JDBC transaction, on PostgreSQL or MariaDB.
 *
 * <p>The application inserts the job into the table {@code wharf_outbox}. A relay locks the oldest committed rows, submits
 * them and deletes them. A row holds the final message with its id, so a submit that is repeated after a crash is a
 * duplicate. The table has the format of the Python and Go SDKs, and any language's relay submits the rows of all.
 */
package example.wharf.outbox;
