/**
 * Spring Boot support. Applications use {@link example.wharf.spring.Wharf}, {@link example.wharf.spring.WharfListener} and
 * {@link example.wharf.spring.Recurring}, and their tests {@link example.wharf.spring.RecordingWharf}.
 * Beans of the types {@code JobInterceptor}, {@code SubmitInterceptor} and
 * {@link example.wharf.spring.WharfClientCustomizer} are applied in their order.
 */
package example.wharf.spring;
