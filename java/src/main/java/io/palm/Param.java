package io.palm;

import java.lang.annotation.ElementType;
import java.lang.annotation.Retention;
import java.lang.annotation.RetentionPolicy;
import java.lang.annotation.Target;

/**
 * Names a parameter of a {@link PalmFunction}. The function's payload is then a JSON object keyed by parameter name.
 * A function with several parameters can omit this annotation if it is compiled with {@code javac -parameters}.
 */
@Retention(RetentionPolicy.RUNTIME)
@Target(ElementType.PARAMETER)
public @interface Param {
    /** The parameter's key in the JSON object. */
    String value();

    /** The default value as JSON, such as {@code "0"}. Without one, only an {@code Optional} parameter can be omitted. */
    String orElse() default "";
}
