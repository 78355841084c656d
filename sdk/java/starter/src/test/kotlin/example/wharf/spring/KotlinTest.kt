package example.wharf.spring

import com.fasterxml.jackson.annotation.JsonProperty
import com.fasterxml.jackson.annotation.JsonTypeInfo
import com.fasterxml.jackson.databind.PropertyNamingStrategies
import com.fasterxml.jackson.databind.annotation.JsonNaming
import com.fasterxml.jackson.module.kotlin.registerKotlinModule
import example.wharf.JobContext
import example.wharf.JobKind
import example.wharf.NewJob
import example.wharf.WharfClient
import example.wharf.testing.HandlerRunner
import example.wharf.testing.WharfExtension
import example.wharf.testing.WharfNode
import org.assertj.core.api.Assertions.assertThat
import org.assertj.core.api.Assertions.assertThatThrownBy
import org.junit.jupiter.api.Tag
import org.junit.jupiter.api.Test
import org.junit.jupiter.api.extension.ExtendWith
import java.io.IOException

@Tag("full")
@ExtendWith(WharfExtension::class)
class KotlinTest {
    @JobKind("purge")
    @JsonNaming(PropertyNamingStrategies.SnakeCaseStrategy::class)
    data class Purge(val userId: Long, val isDryRun: Boolean, val limit: Int = 10, var isUrgent: Boolean? = null) {
        var isLogged = false
        val isLarge get() = limit > 100
    }

    @JvmInline
    value class UserId(val value: Long)

    @JobKind("event")
    @JsonTypeInfo(use = JsonTypeInfo.Id.SIMPLE_NAME)
    sealed interface Event

    data class Created(@get:JsonProperty("user") val user: UserId, val isAdmin: Boolean) : Event

    data class Promoted(@param:JsonProperty("admin_flag") val isAdmin: Boolean) : Event

    data object Reset : Event

    class Listeners {
        @WharfListener(queue = "q")
        fun purge(job: Purge, context: JobContext) = "${context.step("copy", Purge::class.java) { job }} ${job.isLogged}"

        @WharfListener(queue = "q")
        fun on(event: Event) = event.toString()
    }

    class Suspending {
        @WharfListener(queue = "q")
        suspend fun purge(job: Purge) = job.userId
    }

    class Catching {
        private fun deliver(address: String): String = if ("@" in address) "sent" else throw IOException("no such host")

        @WharfListener(queue = "q", kind = "one")
        fun one(address: String) = runCatching { deliver(address) }

        @WharfListener(queue = "q", kind = "each")
        fun each(address: String) = listOf(address).map { runCatching { deliver(it) } }
    }

    class Braces {
        @WharfListener(queue = "q")
        fun purge(job: Purge) = { println(job) }
    }

    private val purge = Purge(7, isDryRun = true, isUrgent = true).apply { isLogged = true }

    private fun keys(client: WharfClient, payload: Any) =
        WharfClient.newObjectMapper().readTree(client.encode(NewJob.of("q", payload)).payload.toByteArray()).fieldNames().asSequence().toList()

    @Test
    fun payloadsArriveAsTheyWereSent(node: WharfNode) {
        Applications.run(node.addr(), listOf(Listeners::class.java)).use { context ->
            val wharf = context.getBean(Wharf::class.java)
            assertThat(wharf.enqueue("q", purge).result(String::class.java)).isEqualTo("$purge true")
            for (event in listOf(Created(UserId(7), true), Promoted(true), Reset)) {
                assertThat(wharf.enqueue("q", event).result(String::class.java)).isEqualTo("$event")
            }
        }
    }

    @Test
    fun aSuspendingListenerStopsTheStart(node: WharfNode) {
        assertThatThrownBy { Applications.run(node.addr(), listOf(Suspending::class.java)).close() }
            .hasStackTraceContaining("Suspending.purge")
            .hasStackTraceContaining("runBlocking")
    }

    @Test
    fun aListenerThatReturnsItsBodyStopsTheStart(node: WharfNode) {
        assertThatThrownBy { Applications.run(node.addr(), listOf(Braces::class.java)).close() }.hasStackTraceContaining("Braces.purge")
    }

    @Test
    fun aFailedResultFailsItsJob(node: WharfNode) {
        Applications.run(node.addr(), listOf(Catching::class.java)).use {
            fun submit(kind: String, address: String) = node.client().submit(NewJob.of("q", address).kind(kind).maxAttempts(1))
            assertThat(submit("one", "a@b").result(String::class.java)).isEqualTo("sent")
            assertThat(submit("one", "a").await().lastFailure.code).isEqualTo("java.io.IOException")
            assertThat(submit("each", "a").await().lastFailure.message).contains("kotlin.Result")
        }
    }

    @Test
    fun aFlagHasEitherKeyAndAMissingKeyItsDefault(runner: HandlerRunner) {
        for (prefix in listOf("", "is_")) {
            val payload = mapOf("user_id" to 7) + listOf("dry_run", "urgent", "logged").map { prefix + it to true }
            val outcome = runner.handle(NewJob.of("q", payload).kind("purge"), Purge::class.java, Listeners()::purge)
            assertThat(outcome.result(String::class.java)).isEqualTo("$purge true")
        }
    }

    @Test
    fun theKeysChangeOnlyIfTheApplicationAsksForThat() {
        WharfClient.builder().environment(mapOf()).build().use { client ->
            assertThat(keys(client, purge)).containsExactlyInAnyOrder("user_id", "dry_run", "limit", "urgent", "logged", "large")
            assertThat(keys(client, Created(UserId(7), true))).containsExactlyInAnyOrder("@type", "user", "admin")
            assertThat(keys(client, Promoted(true))).containsExactlyInAnyOrder("@type", "admin")
        }
        val own = WharfClient.newObjectMapper().registerKotlinModule()
        WharfClient.builder().environment(mapOf()).objectMapper(own).build().use { client ->
            assertThat(keys(client, purge)).contains("is_dry_run")
        }
        val event = Created(UserId(7), true)
        assertThat(HandlerRunner().objectMapper(own).handle(event) { copy, _ -> copy }.result(Event::class.java)).isEqualTo(event)
    }
}
