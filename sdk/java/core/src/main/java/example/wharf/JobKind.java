package example.wharf;

import java.lang.annotation.Documented;
import java.lang.annotation.ElementType;
import java.lang.annotation.Retention;
import java.lang.annotation.RetentionPolicy;
import java.lang.annotation.Target;

/**
 * Names the task whose arguments this class holds. Jobs with such a payload have this kind, and a handler for the class
 * gets only those. A Python, TypeScript or Go task with the same name and keys can be the caller or the handler.
 * A class without this annotation takes that of its sealed supertype. An empty name stands for no kind.
 */
@Documented
@Retention(RetentionPolicy.RUNTIME)
@Target(ElementType.TYPE)
public @interface JobKind {
    String value();
}
